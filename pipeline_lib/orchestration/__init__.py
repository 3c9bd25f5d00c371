"""Turn the configuration into the jobs that Snakemake schedules.

``load_config`` merges the YAML files, and ``check_config`` validates them.

Start with ``plan`` and ``replicate``, which the rules query. ``jobs`` describes each job, and ``reruns`` decides
whether it has to run. Before an invocation starts, ``preflight`` checks its jobs, ``active_invocations`` refuses
conflicts with other invocations, and ``snapshot`` freezes its code.
"""
