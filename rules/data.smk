"""Prepare the data: validate the videos, extract their frames, and compute optical flow and person boxes."""


# This rule runs whenever it is requested, and fetches only what is missing. It has no cache key, because a code edit
# should never download the videos again.
rule fetch_videos:
    """Download the videos of one entry of `downloads` to its `destination` folder."""
    output:
        writes("downloads/{source}/summary.json"),
    log:
        log_file("download/{source}"),
    wildcard_constraints:
        source=one_of(CONFIG.downloads),
    # Compute nodes are often offline.
    localrule: True
    conda:
        "../envs/download.yaml"
    params:
        arguments=lambda wildcards: RERUNS.download_arguments(
            wildcards.source, str(LAYOUT.log("download", wildcards.source, wildcards.token))
        ),
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


rule generate_videos:
    """Render a synthetic dataset."""
    input:
        reads(),
    output:
        writes(
            "media/{dataset}/synthetic.json",
            "media/{dataset}/train.csv",
            "media/{dataset}/validation.csv",
        ),
    log:
        log_file("generate/{dataset}"),
    conda:
        "../envs/media.yaml"
    threads: cpu_threads(1, 2)
    params:
        arguments=stage_arguments("generate"),
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


# With --until or --omit-from, Snakemake drops the final jobs after a checkpoint and still reports success. The manifest
# is therefore an ordinary rule when one of those options is used.
if FLAGS.is_partial:

    rule manifest:
        """Validate the videos and annotations that `datasets` names, and assign the videos to shards."""
        input:
            reads(
                synthetic="media/{dataset}/synthetic.json",
                parent="manifests/{subset_of}/summary.json",
            ),
        output:
            writes(
                "manifests/{dataset}/summary.json",
                "manifests/{dataset}/manifest.parquet",
                "manifests/{dataset}/shards/*.json",
            ),
        log:
            log_file("manifest/{dataset}"),
        conda:
            "../envs/media.yaml"
        threads: cpu_threads(1, 2)
        params:
            arguments=stage_arguments("manifest"),
        shell:
            "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"

else:

    checkpoint manifest:
        """Validate the videos and annotations that `datasets` names, and assign the videos to shards."""
        input:
            reads(
                synthetic="media/{dataset}/synthetic.json",
                parent="manifests/{subset_of}/summary.json",
            ),
        output:
            writes(
                "manifests/{dataset}/summary.json",
                "manifests/{dataset}/manifest.parquet",
                "manifests/{dataset}/shards/*.json",
            ),
        log:
            log_file("manifest/{dataset}"),
        conda:
            "../envs/media.yaml"
        threads: cpu_threads(1, 2)
        params:
            arguments=stage_arguments("manifest"),
        shell:
            "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


rule extract_frames:
    """Decode one shard of videos to JPEG frames."""
    input:
        reads(videos="manifests/{dataset}/shards/{shard}.json"),
    output:
        writes("frames/{dataset}/{frame_format}/{shard}.h5"),
    log:
        log_file("frames/{dataset}/{frame_format}/{shard}"),
    conda:
        "../envs/media.yaml"
    threads: shard_threads
    params:
        arguments=stage_arguments("extract_frames"),
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


rule extract_motion:
    """Compute the optical flow, or another motion representation, for one shard."""
    input:
        reads(
            frames="frames/{dataset}/{frame_format}/{shard}.h5",
            videos="manifests/{dataset}/shards/{shard}.json",
        ),
    output:
        writes("motion/{dataset}/{frame_format}/{motion}/{shard}.h5"),
    log:
        log_file("motion/{dataset}/{frame_format}/{motion}/{shard}"),
    wildcard_constraints:
        motion=motions_of("extract_motion"),
    # Teachers cannot start without flow, so it takes priority over training the baselines.
    priority: 10
    conda:
        "../envs/flow.yaml"
    threads: lambda wildcards: gpu_threads(1, shard_threads(wildcards))
    resources:
        **one_gpu("extract_motion"),
    params:
        arguments=stage_arguments("extract_motion"),
    shell:
        "PYTHONSAFEPATH=1 exec {resources.launcher} -m pipeline_lib {params.arguments:q} &> {log:q}"


# This rule handles representations that are derived from the same flow as an earlier one. Its lower priority keeps two
# jobs from computing that flow at the same time.
use rule extract_motion as extract_motion_later with:
    wildcard_constraints:
        motion=motions_of("extract_motion_later"),
    priority: 9
    resources:
        **one_gpu("extract_motion_later"),


use rule extract_motion as extract_motion_on_cpu with:
    wildcard_constraints:
        motion=motions_of("extract_motion_on_cpu"),
    threads: shard_threads
    resources:
        launcher="python",
        gpu_permille=0,


rule motion_strength:
    """Measure how much each frame moves, for MoDist's sampling."""
    input:
        reads(motion="motion/{dataset}/{frame_format}/{motion}/{shard}.h5"),
    output:
        writes("motion/{dataset}/{frame_format}/{motion}/{shard}.strength.parquet"),
    log:
        log_file("strength/{dataset}/{frame_format}/{motion}/{shard}"),
    priority: 10
    conda:
        "../envs/training.yaml"
    threads: CORES_PER_THREAD
    params:
        arguments=stage_arguments("motion_strength"),
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


rule propose:
    """Propose person boxes on the keyframes of one shard."""
    input:
        reads(
            frames="frames/{dataset}/{frame_format}/{shard}.h5",
            manifest="manifests/{dataset}/summary.json",
        ),
    output:
        writes("proposals/{dataset}/{frame_format}/{proposals}/{shard}.parquet"),
    log:
        log_file("proposals/{dataset}/{frame_format}/{proposals}/{shard}"),
    wildcard_constraints:
        proposals=proposals_of("propose"),
    priority: 1
    conda:
        "../envs/proposals.yaml"
    threads: gpu_threads(1)
    resources:
        **one_gpu("propose"),
    params:
        arguments=stage_arguments("propose"),
    shell:
        "PYTHONSAFEPATH=1 exec {resources.launcher} -m pipeline_lib {params.arguments:q} &> {log:q}"


use rule propose as propose_without_detector with:
    wildcard_constraints:
        proposals=proposals_of("propose_without_detector"),
    threads: CORES_PER_THREAD
    resources:
        launcher="python",
        gpu_permille=0,
