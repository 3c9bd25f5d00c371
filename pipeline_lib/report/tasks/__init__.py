"""Define the columns and report sections of each task.

Start with ``classification``; the other tasks follow the same pattern.
"""
