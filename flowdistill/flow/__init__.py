"""Compute optical flow outside the workflow, with the code of its motion stage.

Start with ``folder``, which implements ``flowdistill flow`` and asks ``planning`` what to write, or with ``in_memory``,
which implements ``compute_flow``.
"""
