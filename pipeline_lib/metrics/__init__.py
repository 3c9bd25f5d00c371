"""Compute classification metrics and confidence intervals from arrays.

These functions know nothing about models or files. The stage that runs a trained network is in ``evaluation``.
"""
