"""Define how the predictions of each task are computed, stored and evaluated.

Start with ``base``, which defines the interface, and then read ``classification``, the simplest task.
"""
