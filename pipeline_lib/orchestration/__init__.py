"""Turn the configuration into the jobs that Snakemake schedules.

Start with ``plan``, which the rules query. ``load_config`` merges the YAML files, ``jobs`` builds
each job from its rule (``rule_files``), ``reruns`` decides whether it has to run, and ``runner`` runs it. ``checks``
finds errors before the first job starts, ``code_edits`` finds the work that an edit would waste, ``status`` tells the
state of each job, ``garbage`` finds what ``gc`` may delete, and ``runtime`` manages the Snakemake process.

A *replicate* is an experiment with one split and seed, and an *invocation* is one start of Snakemake.
"""
