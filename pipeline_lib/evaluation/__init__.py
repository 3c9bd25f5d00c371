"""Run trained networks on validation and test sets.

Start with ``evaluate``. ``ensemble`` averages the scores of several networks, and ``features`` extracts embeddings for
retrieval.
"""
