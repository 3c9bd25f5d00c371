"""Define the configuration as pydantic models.

Start with ``root`` for the workflow's YAML files, ``job_specs`` for the parameters that each job receives, and
``fit_options`` for the options of ``flowdistill fit``.
"""
