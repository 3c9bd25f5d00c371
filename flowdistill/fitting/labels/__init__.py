"""Read a user's labels.

Start with ``scan``, which detects how the labels are stored, and ``inventory``, which checks and splits the videos.
``formats`` reads the files of annotation tools.
"""
