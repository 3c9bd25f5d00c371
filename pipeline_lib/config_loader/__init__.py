"""Load and validate the workflow's configuration.

Start with ``load``, which merges the YAML files and imports plug-ins. ``validate`` and ``experiment_checks`` report
mistakes before any job starts.
"""
