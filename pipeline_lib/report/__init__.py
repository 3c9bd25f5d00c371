"""Render results as HTML reports and terminal tables.

Start with ``build``, which assembles a report from the artifacts that ``collect`` reads.
"""
