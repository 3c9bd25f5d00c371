"""Score recordings for a behavioral study: the sheet, codings, measures, the review page, merging and relinking.

``label_files`` reads the user's annotations, ``codings`` combines them with the work done in ``review``, and
``measures`` computes the results.
"""
