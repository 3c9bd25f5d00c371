"""Sample, decode and augment clips from frame and motion shards.

Start with ``dataset``, which builds the training loader, and ``sampling``, which chooses the frames and crops.
"""
