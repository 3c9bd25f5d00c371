"""Define events, regions and timelines as plain data, without importing torch or a video decoder.

Start with ``observation``, the unit that gets scored, and ``events``, which holds hand-coded labels. ``timeline`` holds
the predictions of a model, and ``segmentation`` compares two sequences of labels.
"""
