"""Read the labels of a fit, and check and split its videos.

Start with ``reading``. It reads clips with the workflow's importers. Then ``manifest`` runs the workflow's data checks
and assigns the folds, and ``summary`` tells the user what was read.
"""
