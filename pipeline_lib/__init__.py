"""Implement the stages of the Snakemake workflow.

Start with ``stages``, which lists the function that each rule runs, or with docs/architecture.md. The public API and
the command line are in the package ``flowdistill``, which this package never imports.
"""

from pipeline_lib.utils.caches import prepare_caches

__version__ = "0.1.0"

# Libraries read the cache variables when they are imported.
prepare_caches()
