"""Turn coded and predicted events into the results of a study: tables, plots, agreement and a methods paragraph.

Start with ``ethogram``, which defines the input, and ``bouts``, which computes every table of bouts in the project.
``rater_comparison`` compares a second coder or a model with hand coding, and ``intervals`` turns the result into an
interval for each predicted value. ``checking`` estimates what a coder finds by watching only the model's suggestions.
``combine`` applies them to a run, and ``StudyResults`` in ``results`` presents the outcome to every interface.
"""
