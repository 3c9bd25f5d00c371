"""Turn coded and predicted events into the results of a study: tables, plots, error estimates and a methods paragraph.

Start with ``ethogram``, which defines the input, and ``bouts``, which computes every table of bouts in the
project. ``validation`` estimates the error of predicted measures, and ``agreement`` compares two raters.
``StudyResults`` in ``study`` combines them for the review page, the command line and the Python API.
"""
