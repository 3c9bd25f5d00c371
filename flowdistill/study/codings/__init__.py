"""Store the labels that are made on the review page, and combine them with the user's label files.

Start with ``base``, which ``clips`` and ``recordings`` specialize. ``file_format`` defines the stored records,
``store`` reads and writes them, and ``marks`` applies the ``edits`` of the page to a coding.
"""
