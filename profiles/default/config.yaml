# For one machine; Snakemake uses this profile by default.
rerun-incomplete: true
# The workflow compares parameters, code and inputs itself (docs/reruns.md). These two triggers are for your own rules.
rerun-triggers: [mtime, params]
# The workflow detects conflicting runs itself. Snakemake's lock file would keep blocking new runs after a crash.
nolock: true
show-failed-logs: true
keep-going: true
# All GPUs of this machine, in thousandths.
resources: [gpu_permille=1000]
# With thousands of ready jobs, this scheduler starts 50 jobs per second, whereas Snakemake's default starts 1.6.
scheduler: greedy
scheduler-subsample: 200
