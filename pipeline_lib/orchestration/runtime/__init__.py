"""Manage one invocation of Snakemake, from its command line to its exit.

Start with ``lifecycle``, which the Snakefile calls. Before the first job starts, ``invocations`` refuses conflicts with
other invocations, and ``snapshot`` freezes the code.
"""
