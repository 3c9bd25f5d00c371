"""Build the manifest, which records whether each listed video is usable and which shard it belongs to.

Start with ``check_videos`` in ``build``, which calls the functions in ``steps`` for the workflow and for ``fit``.
``findings`` and ``groups`` detect duplicates and leakage between subsets.
``label_mismatches`` compares the annotations with the files' folders, names and durations.
"""
