"""Render synthetic videos with known motion, for the demo, the tests and pretraining the motion encoder.

Start with ``stage``, the entry point of the generation job.
"""
