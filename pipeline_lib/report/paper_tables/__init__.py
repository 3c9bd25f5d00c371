"""Compare measured results with the tables in the papers.

Start with ``build``. ``complexity`` counts parameters and FLOPs.
"""
