"""What a user asks for by name; `demo` is the default. A target makes its report and everything that the report shows."""


rule download:
    """optional: fetch the videos that `downloads` in the configuration names"""
    input:
        downloads,


rule evaluate:
    """scores and metrics of what `select` in the configuration names"""
    input:
        selected_results,


rule report:
    """one HTML page on what `select` in the configuration names"""
    input:
        target(PLAN.selected),


# Every target of workflow/targets.yaml, every table of a paper and every experiment becomes a rule with its name and
# description. The list of targets has those that people ask for: `python -m pipeline_lib experiments` lists the hundreds of
# experiments. Snakemake has no way to tell them apart, and lists what has a rule.
_asked = CONFIGURATION.tables | PLAN.targets | CONFIGURATION.experiments
if {"--list-target-rules", "--lt"} & set(sys.argv):
    _asked = PLAN.targets
for _name, _entry in _asked.items():
    # Who has this workflow as a module may take other names, or not all rules.
    _given = workflow.modifier.avail_rulename(_name)
    if _given and not workflow.is_rule(_given):

        rule:
            name:
                _name
            input:
                target(_name),

        workflow.get_rule(_given).docstring = _entry.description


# Of a misspelled target Snakemake says only that no rule produces it.
if workflow.is_main_process:
    _targets = [rule.name for rule in workflow.rules]
    for _word in sys.argv[1:]:
        _near = get_close_matches(_word, _targets, 1, 0.8) if _word.isidentifier() else []
        if _near and _word not in _targets:
            print(f"{_word}: there is no such target. Did you mean `{_near[0]}`?", file=sys.stderr)
