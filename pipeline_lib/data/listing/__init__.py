"""Describe lists of videos, match their rows to files, and split them into subsets.

Start with ``schema``, which defines the records that every dataset format returns.
"""
