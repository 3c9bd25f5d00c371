"""Train a model on a user's own videos.

Start with ``fit``, which calls each step in order: ``run_folder`` opens the output folder, ``arguments`` merges the
options, ``labels`` reads and checks the data, ``features`` computes missing features, and ``clips`` cross-validates and
fits the ``classifiers``.
"""
