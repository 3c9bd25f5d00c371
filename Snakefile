"""Train motion-distilled action recognition models, starting from raw video.

    videos → manifest → frames → optical flow → teacher → student → evaluation → report

Run `snakemake --cores all demo` to try it, and `flowdistill list experiments` to see the other targets.

rules/data.smk prepares frames and flow, rules/train.smk trains the models, and rules/evaluate.smk evaluates them.
Each rule lists its files in `reads` and `writes`, relative to the `output` folder of config.yaml, and runs one module of
pipeline_lib/stages. Snakemake deletes a job's outputs before it starts the job, so it is given empty tokens instead.
"""

import inspect
import os
import sys

from snakemake.utils import min_version

# Before 9.17, Snakemake runs jobs that a checkpoint has made unnecessary.
min_version("9.17")

# Each cluster job parses this file again, possibly while you are editing the clone. It therefore takes the library and
# the rules from a snapshot (orchestration/runtime/snapshot.py), and has to find that before it imports either.
CODE = os.environ.get("FLOWDISTILL_CODE", "") if "--target-jobs" in sys.argv else ""
if CODE:
    sys.path.insert(0, CODE)

from pipeline_lib.orchestration.runtime.lifecycle import Invocation

# Load and validate config.yaml, with the values of --configfile and --config on top.
INVOCATION = Invocation(inspect.getfile(lambda: None), config, shell.prefix)
PLAN = INVOCATION.plan
CONFIG = PLAN.configuration


include: os.path.join(CODE, "rules/common.smk")
include: os.path.join(CODE, "rules/resources.smk")
include: os.path.join(CODE, "rules/data.smk")
include: os.path.join(CODE, "rules/train.smk")
include: os.path.join(CODE, "rules/evaluate.smk")
include: os.path.join(CODE, "rules/targets.smk")


rule all:
    """Run the demo. This is the default target."""
    default_target: True
    input:
        target("demo"),


onstart:
    INVOCATION.start()


onsuccess:
    INVOCATION.finish()


onerror:
    INVOCATION.fail(log)
