"""Find the code and load the configuration. Cluster jobs read only this file and the Snakefile from the clone."""

import inspect
import os
import sys

from snakemake.utils import min_version

# Earlier versions read the time limits of our SLURM profile as seconds instead of minutes.
min_version("9.20")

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


def rule_file(name):
    """Return the path of a file in rules/, relative to the Snakefile unless it is in a snapshot."""
    return os.path.join(CODE, "rules", name)
