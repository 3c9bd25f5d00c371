"""Serve the local web page for labeling, correcting and retraining.

Start with ``server``, which defines the routes, and ``session``, which holds the state of an open run. The page's entry
point is ``static/app.js``.
"""
