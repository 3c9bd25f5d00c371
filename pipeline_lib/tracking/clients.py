"""Pass one run's metrics on to Weights & Biases or MLflow. ``runs`` starts this module as a script.

Standard input has one JSON object per line: the arguments of the run, then any number of ``{step, values}``, and
finally ``{status}``. The server, the account and the project are set with each client's own environment variables.
"""

import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.utils.platforms import user_name

DEFAULT_PROJECT = "flowdistill"
ORPHAN_SECONDS = 300
"""How long this process may outlive a killed job. Without a network, W&B would retry forever."""


class WandbRun:
    """A Weights & Biases run, whose ID is ``key``."""

    def __init__(self, key: str, name: str, group: str, hyperparameters: dict[str, Any], folder: str) -> None:
        import wandb

        self.run = wandb.init(
            project=os.environ.get("WANDB_PROJECT", DEFAULT_PROJECT),
            dir=os.environ.get("WANDB_DIR", folder),
            id=key,
            resume="allow",
            name=name,
            group=group,
            config=hyperparameters,
        )
        # W&B drops values unless its own step increases, but an evaluation returns to the last step of the training.
        self.run.define_metric("*", step_metric="step")

    def log(self, step: int, values: dict[str, float]) -> None:
        """Log scalars at a training step."""
        self.run.log({"step": step, **values})

    def close(self, status: str) -> None:
        """End the run as ``finished``, ``interrupted`` or ``failed``."""
        self.run.finish(exit_code=int(status != "finished"))


class MlflowRun:
    """An MLflow run. The server assigns its ID, so it is found again by a tag that holds ``key``."""

    def __init__(self, key: str, name: str, group: str, hyperparameters: dict[str, Any], folder: str) -> None:  # noqa: ARG002
        import mlflow
        from mlflow.entities import Param

        # Jobs that start together would all create the tables of a new SQLite store, and corrupt it.
        with artifact_lock(Path(tempfile.gettempdir(), f"flowdistill-mlflow-{user_name()}")):
            self.client = mlflow.MlflowClient()
            experiment = mlflow.set_experiment(os.environ.get("MLFLOW_EXPERIMENT_NAME", DEFAULT_PROJECT))
        runs = self.client.search_runs([experiment.experiment_id], f"tags.run_key = '{key}'")
        if runs:
            run = runs[0]
            self.client.update_run(run.info.run_id, "RUNNING")
        else:
            run = self.client.create_run(experiment.experiment_id, tags={"run_key": key, "group": group}, run_name=name)
        self.run_id = run.info.run_id

        # MLflow refuses to change a parameter, but a training may resume with other hardware settings.
        params = [Param(name, str(value)) for name, value in hyperparameters.items() if name not in run.data.params]
        self.client.log_batch(self.run_id, params=params)

        # A killed training repeats the steps since its last checkpoint.
        self.last_steps = {}
        for tag in run.data.metrics:
            if not tag.startswith("evaluation/"):
                self.last_steps[tag] = max(metric.step for metric in self.client.get_metric_history(self.run_id, tag))

    def log(self, step: int, values: dict[str, float]) -> None:
        """Log scalars at a training step, unless the run already has them."""
        from mlflow.entities import Metric

        milliseconds = int(1000 * time.time())
        new_tags = [tag for tag in values if step > self.last_steps.get(tag, -1)]
        self.client.log_batch(self.run_id, metrics=[Metric(tag, values[tag], milliseconds, step) for tag in new_tags])

    def close(self, status: str) -> None:
        """End the run as ``finished``, ``interrupted`` or ``failed``."""
        self.client.set_terminated(self.run_id, "KILLED" if status == "interrupted" else status.upper())


def forward(tracker: str) -> None:
    """Log the messages on standard input. If they end without a status, the job has been killed."""
    messages = map(json.loads, sys.stdin)
    run = (WandbRun if tracker == "wandb" else MlflowRun)(**next(messages))
    for message in messages:
        if "status" in message:
            run.close(message["status"])
            return
        run.log(**message)
    signal.alarm(ORPHAN_SECONDS)
    run.close("interrupted")


if __name__ == "__main__":
    # The job shows the last line of standard error in its warning.
    try:
        forward(sys.argv[1])
    except ModuleNotFoundError as error:
        sys.exit(f"{error}. In your clone, run: pip install -c constraints.txt -e '.[{sys.argv[1]}]'")
    except Exception as error:
        sys.exit(" ".join(f"{type(error).__name__}: {error}".split()))
