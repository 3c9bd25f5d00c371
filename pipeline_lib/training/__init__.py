"""Train a network with any objective, on the CPU or on one or more GPUs.

Start with ``train``, which sets up a run, and ``trainer``, which contains the training loop.
"""
