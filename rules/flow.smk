"""Motion (flow, flow edges, frame difference) beside the frames."""

# Computed once for each kind, because a plan asks for it again for each of thousands of shards.
MOTION_CODE = {name: code_fingerprint(code.motion_modules(kind)) for name, kind in CONFIGURATION.motions.items()}

# Kinds with the flow of an earlier one. Its job makes them too if both are asked for, and theirs find nothing left to do.
_flows = {}
for _name, _kind in CONFIGURATION.motions.items():
    if _kind.uses_gpu:
        _flows.setdefault(str(_kind.flow), []).append(_name)
LATER_MOTION = [name for names in _flows.values() for name in names[1:]]


rule extract_motion:
    input:
        frames=frames_shard,
        videos=videos_with_motion,
    output:
        LAYOUT.motion("{dataset}", "{frame_format}", "{motion}", "{shard}"),
    log:
        LAYOUT.log("motion", "{dataset}", "{frame_format}", "{motion}", "{shard}"),
    wildcard_constraints:
        motion=one_of([names[0] for names in _flows.values()]),
    # Teachers wait for motion, so it runs before the baselines, which do not.
    priority: 10
    conda:
        "../envs/flow.yaml"
    threads: lambda wildcards: gpu_threads(1, shard_threads(wildcards))
    resources:
        local_gpus=int(CARDS > 0),
        launcher=launcher(1),
        # This is not a parameter, because it changes no artifact; so a change reruns nothing.
        max_failed_fraction=lambda wildcards: str(CONFIGURATION.datasets[wildcards.dataset].max_failed_fraction),
        same_flow=same_flow,
    params:
        specification=lambda wildcards: PLAN.motion(
            wildcards.dataset, wildcards.frame_format, wildcards.motion
        ).model_dump_json(),
        code=lambda wildcards: MOTION_CODE[wildcards.motion],
    shell:
        "exec {resources.launcher} -m pipeline_lib extract-motion --specification {params.specification:q}"
        " --frames {input.frames:q} --videos {input.videos:q} --output {output:q} --threads {threads}"
        " --max-failed-fraction {resources.max_failed_fraction} --beside {resources.same_flow:q} &> {log:q}"


# After the earlier kinds of all shards: at the same time both jobs would compute the flow.
use rule extract_motion as extract_motion_later with:
    wildcard_constraints:
        motion=one_of(LATER_MOTION),
    priority: 9


# What computes on the CPU alone (Farneback, frame difference, what is only packed) asks for no GPU, here or on a cluster.
use rule extract_motion as extract_motion_on_cpu with:
    wildcard_constraints:
        motion=one_of([name for name, kind in CONFIGURATION.motions.items() if not kind.uses_gpu]),
    threads: shard_threads
    resources:
        launcher="python",
        max_failed_fraction=lambda wildcards: str(CONFIGURATION.datasets[wildcards.dataset].max_failed_fraction),
        same_flow=same_flow,
