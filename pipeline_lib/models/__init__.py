"""Define the video networks, including S3D-G, I3D and R(2+1)D.

Start with ``base``, which defines the interface that all networks share, and ``build``, which creates a network by
name.
"""
