"""Compute optical flow outside the workflow, with the code of its motion stage.

Start with ``folder``, which implements ``flowdistill flow``, or ``in_memory``, which implements ``compute_flow``.
"""
