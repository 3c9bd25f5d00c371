"""Fit, calibrate and fuse classifiers on frozen features. Start with ``targets`` and ``cross_validation``."""
