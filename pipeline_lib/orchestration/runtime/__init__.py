"""Manage one invocation of Snakemake, from its command line to its exit.

Start with ``lifecycle``, which the Snakefile calls. Before the first job starts, ``invocations`` refuses conflicts with
other invocations, and ``snapshot`` freezes the code. ``monitor`` then reports the jobs' progress. ``flags`` reads
Snakemake's options, and ``result_options`` applies those such as ``--summary`` to the real results. On a cluster,
``profiles`` determines what jobs request, ``slurm_commands`` submits them, and ``slurm_queue`` says why they wait.
"""
