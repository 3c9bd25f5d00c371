"""Train a model on a user's own clips or recordings.

Start with ``api``, which calls each step in order: ``sources`` resolves the options, ``extract`` computes missing
features, ``train`` cross-validates and fits the heads, and ``history`` saves the model.
"""
