"""Compute optical flow, flow edges and frame differences.

Start with ``base``, which defines the interface of a motion method, and ``extract``, which applies a method to a shard.
"""
