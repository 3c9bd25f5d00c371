"""Compute classification and segmentation metrics from arrays.

Start with ``classification`` for clips or ``segmentation`` for timelines. ``intervals`` provides confidence intervals.
"""
