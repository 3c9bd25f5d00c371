"""Train a model on a user's own clips or recordings.

Start with ``fit``, which calls each step in order: ``arguments`` resolves the options, ``labels`` reads and checks the
data, ``features`` computes missing features, ``train`` cross-validates and fits the ``classifiers``, and ``run_folder``
saves the model.
"""
