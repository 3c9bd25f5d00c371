"""Turn coded and predicted events into the results of a study: tables, plots, error estimates and a methods paragraph.

Start with ``ethogram.py``, which defines the input, and ``bouts.py``, which computes every table of bouts in the
project. ``validation.py`` estimates the error of predicted measures, and ``agreement.py`` compares two raters.
``StudyResults`` in ``study.py`` combines them for the review page, the command line and the Python API.
"""
