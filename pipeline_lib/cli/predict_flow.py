"""``predict-flow``: the flow that decoders read from networks' features, beside the flow that they learned from."""

import argparse
from typing import Literal

from pipeline_lib.orchestration.by_name import add_picture_arguments, check_picture, load_named

HELP = "the flow of a video as flow probes read it from networks' features, as a picture or a film"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_picture_arguments(parser)
    parser.add_argument(
        "--experiment", required=True, action="append", help="a trained flow probe; give it again for each further one"
    )
    parser.add_argument(
        "--clips", choices=("1", "all_frames"), default="1", help="the middle clip, or all (default: 1)"
    )


def run(options: argparse.Namespace) -> int:
    check_picture(options)

    from pipeline_lib.tasks.flow_probe.render import write_predicted_flow

    clips: Literal[1, "all_frames"] = "all_frames" if options.clips == "all_frames" else 1
    flows = [load_named(options, name).flow(options.video, clips) for name in options.experiment]
    write_predicted_flow(options.out, flows, options.moments)
    for flow in flows:
        print(f"{flow.experiment} at {flow.endpoint}: end-point error {flow.error:.3f} px")
    print(f"{options.out}: {len(flows[0].frames)} time steps of {options.video}")
    return 0
