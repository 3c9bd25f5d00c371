"""Read the frames of clips, long recordings and streams for a trained model.

``in_memory`` decodes a clip exactly as the workflow stores it, and ``sliding_windows`` reads a file of any length with
``reader``. ``views`` is the preprocessing of the models from ``fit``.
"""
