"""Evaluate video classification.

Start with ``task``. ``scores`` stores the logits of each clip, and ``metrics`` computes accuracy from them.
"""
