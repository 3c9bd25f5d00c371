"""Evaluate multi-label video classification, in which each class has its own sigmoid.

Start with ``task``. The logits are stored as for ``classification``, and ``metrics`` computes mAP from them.
"""
