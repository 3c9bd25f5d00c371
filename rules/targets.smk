"""What a user asks for, by name or by path. A target makes its report and everything that the report shows."""

STORED = Artifact(LAYOUT.root / "{artifact}", "restore", "{artifact}")


rule restore:
    """Bring back a result of an earlier configuration.

    Reads .versions/ beside the result.
    Writes the result at its usual path.
    """
    output:
        STORED.token,
    log:
        STORED.log,
    wildcard_constraints:
        token=r"restore-[^/]+",
    localrule: True
    conda:
        "../envs/media.yaml"
    params:
        arguments=STORED.arguments,
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


# Snakemake leaves an `update` output in place, so this rule only stands for the job that writes the file.
rule file:
    input:
        file_inputs,
    output:
        update(LAYOUT.root / "{file}"),
    wildcard_constraints:
        file=r"(media|manifests|frames|motion|proposals|experiments|evaluations|report)/.+",
    message:
        "{output} is up to date."


rule update_file:
    input:
        request(requested_file),
    output:
        touch(Path(SCRATCH.name, "{file}")),
    message:
        "Ran the jobs behind {wildcards.file}."


if str(rules.file.output[0]) != str(LAYOUT.root / "{file}"):
    sys.exit("error: Storage providers are not supported: set `output` to a folder on a local or shared file system.")


rule download:
    """optional: fetch the videos that `downloads` in the configuration names"""
    input:
        combine_errors()(lambda wildcards: PLAN.downloads()),


rule evaluate:
    """scores and metrics of what `select` in the configuration names"""
    input:
        target(PLAN.selected, PLAN.results),


rule report:
    """one HTML page on what `select` in the configuration names"""
    input:
        target(PLAN.selected),


# Every target, table and experiment that was loaded is a rule.
for _name in target_names(PLAN):

    rule:
        name:
            _name
        input:
            target(_name),


# So is one stage of a target, such as `distill_k400/frames`, if the command line names it.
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
