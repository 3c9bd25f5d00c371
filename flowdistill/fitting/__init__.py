"""Train a model on a user's own clips or recordings.

Start with ``flowdistill.fitting.fit``, which calls each step in order: ``arguments`` resolves the options, ``features``
computes missing features, ``train`` cross-validates and fits the ``classifiers``, and ``history`` saves the model.
"""
