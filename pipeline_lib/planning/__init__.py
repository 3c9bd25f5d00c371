"""Define what the stages and the orchestration share, so that a stage never imports the code that schedules it.

``interface`` has the argument and the result of a stage's ``plan_job``, and ``replicate`` describes one training.
"""
