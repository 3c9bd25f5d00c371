"""Probe and decode videos, and store their frames.

Start with ``extract_frames``, the stage that packs the output of ``decode`` into ``shards``.
"""
