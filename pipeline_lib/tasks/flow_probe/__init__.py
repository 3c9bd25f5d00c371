"""Measure how well optical flow can be decoded from a network's features, as in the D3D paper.

Start with ``task``. ``head`` defines the decoders.
"""
