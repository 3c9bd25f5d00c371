"""Turn the configuration into the jobs that Snakemake schedules.

Start with ``plan`` and ``run``, which the rules query. ``jobs`` describes each job, and ``reruns`` decides whether it
has to run.
"""
