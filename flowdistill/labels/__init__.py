"""Read a user's labels, study sheet and edits.

Start with ``events``, which defines the data model, and ``recordings``, which builds it from label files. ``formats``
detects the annotation tool, and ``edits`` reads the log that the review page writes.
"""
