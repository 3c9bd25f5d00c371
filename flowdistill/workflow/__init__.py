"""Start, watch and check the Snakemake workflow from the command line.

``terminal`` runs Snakemake with progress bars, ``doctor`` checks a machine, and ``verify`` checks finished artifacts.
"""

EXCLUDE_FROM_FINGERPRINT = True
