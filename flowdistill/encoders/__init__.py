"""Provide the frozen encoders of ``flowdistill fit`` and cache their features.

Start with ``base``, which defines the encoder interface. ``store`` defines the cache key, and ``fitted_model`` combines
the encoders with trained heads.
"""
