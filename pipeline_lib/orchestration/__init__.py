"""Turn the configuration into the jobs that Snakemake schedules.

``load_config`` merges the YAML files, and ``check_config`` validates them.

Start with ``lifecycle``, which the Snakefile calls, and with ``plan`` and ``replicate``, which the rules query.
``jobs`` describes each job, and ``reruns`` decides whether it has to run. Before the first job starts, ``preflight``
checks the jobs, ``invocations`` refuses conflicts with other invocations, and ``snapshot`` freezes the code.

A *replicate* is an experiment with one split and seed, and an *invocation* is one start of Snakemake.
"""
