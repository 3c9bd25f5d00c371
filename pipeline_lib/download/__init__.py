"""Download dataset archives and YouTube clips.

Start with ``stage``, the entry point of the download jobs. ``transfer`` implements resumable transfers.
"""
