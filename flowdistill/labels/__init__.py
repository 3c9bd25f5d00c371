"""Read a user's labels, study sheet and edits.

Start with ``scan``, which detects how the labels are stored, and ``recordings``, which matches them to videos.
``formats`` reads the files of annotation tools, and ``edits`` reads the log that the review page writes.
"""
