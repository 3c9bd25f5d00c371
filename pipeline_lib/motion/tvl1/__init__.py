"""Compute TV-L1 optical flow (Zach, Pock and Bischof, 2007).

Start with ``method``, which selects the Numba kernels in ``cpu`` or the Triton kernels in ``gpu``.
"""
