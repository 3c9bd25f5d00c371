"""Share this machine's cores and GPUs among jobs, and fit their requests to the limits of a cluster profile."""

from snakemake.exceptions import WorkflowError

from pipeline_lib.orchestration.runtime.lifecycle import exit_on_user_error
from pipeline_lib.orchestration.runtime.profiles import GPU_RESOURCES
from pipeline_lib.planning.placement import GpuLimit, Placement, min_gpus
from pipeline_lib.utils.cpu import cores, visible_cores
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import CORES_PER_GPU, usable_gpus

# What a job requests from a cluster must not depend on the machine that submits it.
try:
    PROVIDED_CORES = 1 if FLAGS.submits_jobs else workflow.cores
except WorkflowError:
    PROVIDED_CORES = 1

# In a container with a CPU quota, `--cores all` counts the host's cores, and that many jobs would not fit into memory.
CORES_PER_THREAD = PROVIDED_CORES // cores() if PROVIDED_CORES == visible_cores() >= cores() else 1
NUM_GPUS = 0 if CONFIG.hardware.device == "cpu" or FLAGS.submits_jobs else len(usable_gpus())


# The default profile cannot know how many GPUs there are, so jobs reserve GPUs in thousandths of the machine's total.
resource_scopes:
    gpu_permille="local",


def gpu_permille(num_gpus):
    return 1000 * num_gpus // NUM_GPUS if NUM_GPUS else 0


@exit_on_user_error()
def replicate_of(wildcards):
    return PLAN.replicate(wildcards.experiment, wildcards.split, wildcards.seed)


def training_gpus(wildcards):
    """Return the number of this machine's GPUs that a training uses."""
    return GpuLimit.of_machine(NUM_GPUS, CONFIG.hardware).place(replicate_of(wildcards).recipe).gpus


def cluster_placement(wildcards):
    """Return a training's rule, and its nodes and GPUs within the profile's limits, or None if it runs on the CPU."""
    replicate = replicate_of(wildcards)
    rule_name = replicate.rule
    placement = FLAGS.resources.limit(rule_name).place(replicate.recipe)
    return rule_name, None if CONFIG.hardware.device == "cpu" else placement


def cluster_resource(name):
    """Build the function that gives one resource of a training. Snakemake leaves out a resource that is None."""
    return lambda wildcards: FLAGS.resources.request(*cluster_placement(wildcards)).get(name)


CLUSTER_RESOURCES = {name: cluster_resource(name) for name in GPU_RESOURCES}


def one_gpu(rule_name):
    """Return the resources of a rule whose jobs use one GPU, unless the device is the CPU."""
    request = FLAGS.resources.request(rule_name, None if CONFIG.hardware.device == "cpu" else Placement(1, 1))
    cluster_resources = {name: request[name] for name in GPU_RESOURCES if name in request}
    return {**cluster_resources, "launcher": launcher(1), "gpu_permille": gpu_permille(1)}


def training_threads(wildcards):
    rule_name, placement = cluster_placement(wildcards)
    cluster_threads = FLAGS.resources.threads(rule_name, placement) if placement else 0
    return cluster_threads or gpu_threads(training_gpus(wildcards), CONFIG.hardware.num_threads * CORES_PER_THREAD)


@exit_on_user_error()
def training_launcher(wildcards):
    requested = CONFIG.hardware.gpus_per_training
    if requested and requested > NUM_GPUS > 0:
        raise UserError(f"hardware.gpus_per_training: {requested}, but only {NUM_GPUS} GPUs are available. Reduce it.")
    return launcher(training_gpus(wildcards), min_gpus(replicate_of(wildcards).recipe))


def launcher(num_gpus, least=1):
    """Return the command that starts a job. If the machine has GPUs, it first reserves `least` to `num_gpus`."""
    if not NUM_GPUS:
        return "python"
    hold = f"env PIPELINE_CORES={gpu_threads(num_gpus) // CORES_PER_THREAD} python -m pipeline_lib.utils.gpu"
    count = num_gpus if CONFIG.hardware.gpus_per_training else f"{least}-{num_gpus}"
    return f"{hold} 1 python" if num_gpus == 1 else f"{hold} {count} torchrun --standalone"


def gpu_threads(num_gpus, otherwise=CORES_PER_THREAD):
    """Return the cores that a job with GPUs reserves for decoding."""
    most = CORES_PER_GPU * num_gpus * CORES_PER_THREAD
    return max(CORES_PER_THREAD, min(PROVIDED_CORES * num_gpus // NUM_GPUS, most)) if NUM_GPUS else otherwise


def cpu_threads(num_jobs, least=1):
    """Return the cores that each of `num_jobs` CPU jobs reserves.

    A job can start only when all of its cores are free, so no job reserves more than half of the machine. On a machine
    with GPUs, CPU jobs reserve as many cores as GPU jobs do, so that neither kind of job can starve the other.
    """
    if FLAGS.submits_jobs:
        return 1
    if NUM_GPUS:
        return PROVIDED_CORES // max(1, PROVIDED_CORES // gpu_threads(CONFIG.hardware.gpus_per_training or 1))
    return max(least * CORES_PER_THREAD, PROVIDED_CORES // max(2, num_jobs))


def shard_threads(wildcards):
    return cpu_threads(CONFIG.datasets[wildcards.dataset].shards)
