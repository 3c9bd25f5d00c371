"""Score recordings for a behavioral study: the sheet, codings, measures and the review page.

``label_files`` reads the user's annotations, ``codings`` combines them with the work done in ``review``, and
``measures`` computes the results.
"""
