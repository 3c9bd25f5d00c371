"""Write results safely, and decide whether they are up to date.

Start with ``stage``, the steps that every job goes through. It builds on ``atomic`` writes, ``locks``, ``checksums``
and ``provenance``. ``layout`` defines where each file is stored, and ``ledger`` records which jobs have finished.
"""
