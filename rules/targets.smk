"""Define the targets that users request by name or by path. A named target builds its report and all results in it."""

import sys

RESULT_FOLDERS = sorted({stage.outputs[0].partition("/")[0] for stage in RERUNS.jobs.rules.values()})


rule restore:
    """Restore a result from the .versions/ beside it, after the configuration has been changed back."""
    output:
        writes("{artifact}"),
    log:
        log_file("restore/{artifact}"),
    wildcard_constraints:
        token=r"restore-[^/]+",
    localrule: True
    conda:
        "../envs/media.yaml"
    params:
        arguments=restore_arguments,
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


# This rule lets users request a result by its path. It writes nothing, and `update` keeps Snakemake from deleting the file.
rule file:
    input:
        file_inputs,
    output:
        update(LAYOUT.root / "{file}"),
    wildcard_constraints:
        file=rf"({one_of(RESULT_FOLDERS)})/.+",
    message:
        "{output} is up to date."


rule update_file:
    input:
        request(requested_file),
    output:
        touch(SCRATCH / "{file}"),
    message:
        "Ran the jobs behind {wildcards.file}."


if str(rules.file.output[0]) != str(LAYOUT.root / "{file}"):
    sys.exit("error: Storage providers are not supported: set `output` to a folder on a local or shared file system.")


rule download:
    """Download the videos that are listed under `downloads` in the configuration."""
    input:
        exit_on_user_error()(lambda wildcards: INVOCATION.request_downloads()),


rule evaluate:
    """Compute scores and metrics for the experiments under `select` in the configuration."""
    input:
        target(PLAN.selected, PLAN.results),


rule report:
    """Write one HTML report for the experiments under `select` in the configuration."""
    input:
        target(PLAN.selected),


# Define a rule for each target, table and experiment that has been loaded.
for _name in target_names(PLAN):

    rule:
        name:
            _name
        input:
            target(_name),


# Define a rule for each single stage that the command line requests, such as `distill_k400/frames`.
for _word in dict.fromkeys(FLAGS.words):
    _name, _, _stage = _word.partition("/")
    if _stage.isidentifier() and _name in target_names(PLAN) and not Path(_word).exists():

        rule:
            name:
                _word
            input:
                stage_of_target(_name, _stage),


rule misspelled_target:
    input:
        unknown_target,
    output:
        "{name,[A-Za-z_]\\w*}",
