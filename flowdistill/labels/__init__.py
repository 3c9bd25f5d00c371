"""Read a user's labels, study sheet and edits.

Start with ``scan``, which detects how the labels are stored, and ``recordings``, which matches them to videos.
``formats`` reads the files of annotation tools, and ``codings`` combines them with the work done on the page.
"""
