"""Train and evaluate spatio-temporal action detection on datasets such as AVA and JHMDB.

Start with ``task``. The heads are in ``roi_head`` and ``rcnn_head``, and frame-mAP is in ``average_precision``.
"""
