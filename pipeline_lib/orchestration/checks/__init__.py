"""Find errors before any job runs.

``config_references``, ``experiment_config`` and ``input_size`` validate the configuration on its own. ``preflight``
adds the checks that need the machine or the data, with the help of ``model_dry_run`` and ``pretrained``.
"""
