"""``figure``: a picture of the report, or of a paper, from results that are there, as PNG or SVG."""

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

from pipeline_lib.orchestration.by_name import add_configuration_arguments, output_root, plan_of

if TYPE_CHECKING:
    from pipeline_lib.artifacts.layout import Layout

HELP = "draw a figure of a target's report (.png, .svg); without a name, list the figures and what each needs"
WEIGHTS = "temporal-weights"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("figure", nargs="?", metavar="FIGURE", help="its name, such as class-differences")
    parser.add_argument(
        "target",
        nargs="?",
        metavar="TARGET",
        help=f"a target, a table such as d3d_table2, an experiment, or selected; of {WEIGHTS} also any imported/NAME "
        "or file of weights (.safetensors)",
    )
    parser.add_argument("--out", type=Path, help="picture (.png, .svg) to write; several get a number each")
    parser.add_argument(
        "--layers", nargs="+", metavar="LAYER", help=f"of {WEIGHTS}: which, or all (default: four from the pixels up)"
    )
    parser.add_argument("--split", type=int, default=1, help=f"of {WEIGHTS}: split of the run (default: 1)")
    parser.add_argument("--seed", type=int, default=0, help=f"of {WEIGHTS}: seed of the run (default: 0)")
    add_configuration_arguments(parser)
    parser.add_argument("--root", type=Path, help="output root (default: the configuration's)")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.config.errors import nearest
    from pipeline_lib.config.root import SELECTED
    from pipeline_lib.report.collect import collect
    from pipeline_lib.report.plots.inputs import PlotInputs
    from pipeline_lib.report.plots.registry import plots
    from pipeline_lib.report.plots.save import save_figure
    from pipeline_lib.utils.errors import UserError
    from pipeline_lib.utils.text import text_table

    known = plots()
    if options.figure is None:
        print(text_table(["figure", "needs"], [[name, one.needs] for name, one in known.items()], left=range(2)))
        return 0
    if options.figure not in known:
        raise UserError(f"There is no figure `{options.figure}`. {nearest(options.figure, known)}")
    if options.target is None or options.out is None:
        raise UserError(f"say of what, and where to: figure {options.figure} TARGET --out {options.figure}.png")
    if options.out.suffix.lower() not in (".png", ".svg"):
        raise UserError(f"--out {options.out}: give a .png or .svg.")
    plan = plan_of(options)
    layout = output_root(options, plan)
    target = plan.selected if options.target == SELECTED else options.target
    if options.figure == WEIGHTS and (
        options.target in plan.configuration.experiments or target not in {*plan.targets, plan.selected}
    ):
        return _draw_weights(options, layout)
    if options.layers:
        raise UserError(f"--layers belongs to `figure {WEIGHTS}` of one network.")
    found = known[options.figure].draw(PlotInputs.of(collect(plan.report(target), layout.root)))
    if not found:
        raise UserError(
            f"the results of {target} do not allow the figure {options.figure}: it needs {known[options.figure].needs}."
        )
    for number, drawn in enumerate(found, 1):
        path = options.out if len(found) == 1 else options.out.with_stem(f"{options.out.stem}-{number}")
        save_figure(path, drawn.figure)
        print(f"{path}: {drawn.caption or drawn.title}")
    return 0


def _draw_weights(options: argparse.Namespace, layout: "Layout") -> int:
    """The weights of one network, which needs no evaluation, with the numbers of all its layers."""
    from pipeline_lib.inference.load import find_imported, find_weights
    from pipeline_lib.report.plots.save import save_figure
    from pipeline_lib.report.plots.temporal_weights import QUANTILES, chosen, make_figure, read_layers
    from pipeline_lib.utils.text import text_table

    if options.target.endswith(".safetensors"):
        path = Path(options.target)
    elif options.target.startswith("imported/"):
        path = find_imported(layout, options.target)
    else:
        path = find_weights(layout, options.target, options.split, options.seed)
    layers = read_layers(path)
    save_figure(options.out, make_figure({options.target: chosen(layers, options.layers)}))
    rows = [
        [entry.layer, f"{offset:+d}" if offset else "0", *(f"{value:.4f}" for value in (spread, *quantiles))]
        for entry in layers
        for offset, spread, quantiles in zip(entry.offsets, entry.spread, entry.quantiles, strict=True)
    ]
    print(text_table(["layer", "offset", "spread", *(f"{100 * q:g} %" for q in QUANTILES)], rows))
    print(f"{options.out}: boxes from the 25th to the 75th percentile, whiskers from the 2.5th to the 97.5th")
    return 0
