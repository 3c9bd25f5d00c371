"""Turn the configuration into the jobs that Snakemake schedules.

``load_config`` merges the YAML files, and ``check_config`` validates them.

Start with ``plan`` and ``run``, which the rules query. ``jobs`` describes each job, and ``reruns`` decides whether it
has to run. Before a run starts, ``preflight`` checks its jobs, ``active_runs`` refuses conflicts with other runs, and
``snapshot`` freezes its code.
"""
