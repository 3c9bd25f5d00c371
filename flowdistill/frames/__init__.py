"""Read the frames of clips, long recordings and streams for a trained model.

Start with ``sliding_windows``, which feeds the frames of ``reader`` to the preprocessing in ``views``.
``in_memory`` decodes a clip exactly as the workflow stores it.
"""
