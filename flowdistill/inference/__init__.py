"""Load trained models, apply them to new videos, and export them.

Start with ``load`` and ``predictor``, which form the public API. ``adapters`` connects each kind of model to the
predictor.
"""
