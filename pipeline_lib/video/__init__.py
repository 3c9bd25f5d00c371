"""Probe and decode videos.

For the training workflow, start with ``extract_frames``, which packs the output of ``decode`` into ``shards``. For long
recordings, start with ``recording``, which feeds the frames of ``reader`` to the preprocessing in ``views``.
"""
