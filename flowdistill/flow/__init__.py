"""Compute optical flow outside the workflow, with the code of its motion stage.

Start with ``in_memory``, which implements ``flowdistill.compute_flow``.
"""
