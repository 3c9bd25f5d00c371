"""Define the workflow's configuration as pydantic models.

Start with ``root`` for the YAML files, and ``job_specs`` for the parameters that each job receives.
``orchestration.load_config`` reads the files.
"""
