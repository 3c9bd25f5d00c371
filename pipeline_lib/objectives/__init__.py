"""Define the training objectives, including the D3D and MoDist losses.

Start with ``base``, which defines the interface that the trainer calls, and then read ``distillation``.
"""
