"""Turn videos and annotations into manifests, frame shards and training batches.

Data flows from ``datasets`` (annotation formats) through ``manifest`` (validation) and ``video`` (decoding) to
``loading`` (sampling and augmentation). Start with ``manifest.build``.
"""
