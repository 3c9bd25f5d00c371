"""Prepare the data: validate the videos, extract their frames, and compute optical flow and person boxes."""

SHARD = ("{dataset}", "{frame_format}", "{shard}")
MOTION_SHARD = ("{dataset}", "{frame_format}", "{motion}", "{shard}")
PROPOSAL_SHARD = ("{dataset}", "{frame_format}", "{proposals}", "{shard}")

DOWNLOAD = Artifact(LAYOUT.download_summary("{source}"), "download", "{source}")
VIDEOS = Artifact(LAYOUT.synthetic("{dataset}"), "generate", "{dataset}")
MANIFEST = Artifact(LAYOUT.summary("{dataset}"), "manifest", "{dataset}")
FRAMES = Artifact(LAYOUT.frames(*SHARD), "frames", *SHARD)
MOTION = Artifact(LAYOUT.motion(*MOTION_SHARD), "motion", *MOTION_SHARD)
STRENGTH = Artifact(LAYOUT.strength(*MOTION_SHARD), "strength", *MOTION_SHARD)
PROPOSALS = Artifact(LAYOUT.proposals(*PROPOSAL_SHARD), "proposals", *PROPOSAL_SHARD)


# This rule runs whenever it is requested, and fetches only what is missing. It has no cache key, because a code edit
# should never download the videos again.
rule fetch_videos:
    """Download the videos of one entry of `downloads`.

    Reads the lists that `downloads.SOURCE` names.
    Writes its `destination` folder, and downloads/SOURCE/summary.json.
    """
    output:
        DOWNLOAD.token,
    log:
        DOWNLOAD.log,
    wildcard_constraints:
        source=one_of(CONFIG.downloads),
    # Compute nodes are often offline.
    localrule: True
    conda:
        "../envs/download.yaml"
    params:
        arguments=lambda wildcards: RERUNS.download_arguments(wildcards.source, DOWNLOAD.log.format(**wildcards)),
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


rule generate_videos:
    """Render a synthetic dataset.

    Reads nothing.
    Writes videos and annotations in media/DATASET/.
    """
    input:
        VIDEOS.inputs,
    output:
        VIDEOS.token,
    log:
        VIDEOS.log,
    conda:
        "../envs/media.yaml"
    threads: cpu_threads(1, 2)
    params:
        arguments=VIDEOS.arguments,
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


# With --until or --omit-from, Snakemake drops the final jobs after a checkpoint and still reports success. The manifest
# is therefore an ordinary rule when one of those options is used.
if FLAGS.is_partial:

    rule manifest:
        """Validate a dataset's videos, and assign them to shards.

        Reads its annotations and videos.
        Writes manifest.parquet, summary.json and shards/SHARD.json in manifests/DATASET/.
        """
        input:
            MANIFEST.inputs,
        output:
            MANIFEST.token,
        log:
            MANIFEST.log,
        conda:
            "../envs/media.yaml"
        threads: cpu_threads(1, 2)
        params:
            arguments=MANIFEST.arguments,
        shell:
            "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"

else:

    checkpoint manifest:
        """Validate a dataset's videos, and assign them to shards.

        Reads its annotations and videos.
        Writes manifest.parquet, summary.json and shards/SHARD.json in manifests/DATASET/.
        """
        input:
            MANIFEST.inputs,
        output:
            MANIFEST.token,
        log:
            MANIFEST.log,
        conda:
            "../envs/media.yaml"
        threads: cpu_threads(1, 2)
        params:
            arguments=MANIFEST.arguments,
        shell:
            "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


rule extract_frames:
    """Decode one shard of videos to JPEG frames.

    Reads manifests/DATASET/shards/SHARD.json and its videos.
    Writes frames/DATASET/FORMAT/SHARD.h5.
    """
    input:
        FRAMES.inputs,
    output:
        FRAMES.token,
    log:
        FRAMES.log,
    conda:
        "../envs/media.yaml"
    threads: shard_threads
    params:
        arguments=FRAMES.arguments,
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


rule extract_motion:
    """Compute the optical flow, or another motion representation, for one shard.

    Reads frames/DATASET/FORMAT/SHARD.h5.
    Writes motion/DATASET/FORMAT/MOTION/SHARD.h5.
    """
    input:
        MOTION.inputs,
    output:
        MOTION.token,
    log:
        MOTION.log,
    wildcard_constraints:
        motion=motions_of("extract_motion"),
    # Teachers cannot start without flow, so it takes priority over training the baselines.
    priority: 10
    conda:
        "../envs/flow.yaml"
    threads: lambda wildcards: gpu_threads(1, shard_threads(wildcards))
    resources:
        launcher=launcher(1),
        gpu_permille=gpu_permille(1),
    params:
        arguments=MOTION.arguments,
    shell:
        "PYTHONSAFEPATH=1 exec {resources.launcher} -m pipeline_lib {params.arguments:q} &> {log:q}"


# This rule handles representations that are derived from the same flow as an earlier one. Its lower priority keeps two
# jobs from computing that flow at the same time.
use rule extract_motion as extract_motion_later with:
    wildcard_constraints:
        motion=motions_of("extract_motion_later"),
    priority: 9


use rule extract_motion as extract_motion_on_cpu with:
    wildcard_constraints:
        motion=motions_of("extract_motion_on_cpu"),
    threads: shard_threads
    resources:
        launcher="python",
        gpu_permille=0,


rule motion_strength:
    """Measure how much each frame moves, for MoDist's sampling.

    Reads motion/DATASET/FORMAT/MOTION/SHARD.h5.
    Writes SHARD.strength.parquet beside it.
    """
    input:
        STRENGTH.inputs,
    output:
        STRENGTH.token,
    log:
        STRENGTH.log,
    priority: 10
    conda:
        "../envs/training.yaml"
    threads: CORES_PER_THREAD
    params:
        arguments=STRENGTH.arguments,
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


rule propose:
    """Propose person boxes on the keyframes of one shard.

    Reads frames/DATASET/FORMAT/SHARD.h5 and the manifest.
    Writes proposals/DATASET/FORMAT/PROPOSALS/SHARD.parquet.
    """
    input:
        PROPOSALS.inputs,
    output:
        PROPOSALS.token,
    log:
        PROPOSALS.log,
    wildcard_constraints:
        proposals=proposals_of("propose"),
    priority: 1
    conda:
        "../envs/proposals.yaml"
    threads: gpu_threads(1)
    resources:
        launcher=launcher(1),
        gpu_permille=gpu_permille(1),
    params:
        arguments=PROPOSALS.arguments,
    shell:
        "PYTHONSAFEPATH=1 exec {resources.launcher} -m pipeline_lib {params.arguments:q} &> {log:q}"


use rule propose as propose_without_detector with:
    wildcard_constraints:
        proposals=proposals_of("propose_without_detector"),
    threads: CORES_PER_THREAD
    resources:
        launcher="python",
        gpu_permille=0,
