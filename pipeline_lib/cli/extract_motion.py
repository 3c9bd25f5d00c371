"""``extract-motion``: the motion stage for one shard."""

import argparse
from pathlib import Path

from pipeline_lib.utils.gpu import cores

HELP = "compute the motion (flow, flow edges, frame difference) of one shard of frames"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--specification", required=True, help="MotionSpec as JSON")
    parser.add_argument("--frames", required=True, type=Path, help="frames shard to read (.h5)")
    parser.add_argument(
        "--videos",
        nargs="?",
        type=Path,
        help="shards/{shard}.json of the manifest, for flow that is read from files and for training_videos_only",
    )
    parser.add_argument("--output", required=True, type=Path, help="motion shard to write (.h5)")
    parser.add_argument("--threads", type=int, default=cores(), help="CPU threads (default: all)")
    parser.add_argument(
        "--max-failed-fraction", type=float, default=1.0, help="share of unusable videos that fails the shard"
    )
    parser.add_argument(
        "--beside",
        default="[]",
        metavar="JSON",
        help="MotionSpecs of other kinds with the same flow: it is computed once for all of them",
    )


def run(options: argparse.Namespace) -> int:
    from pydantic import TypeAdapter

    from pipeline_lib.config.job_specs import MotionSpec
    from pipeline_lib.config.motions import METHODS
    from pipeline_lib.data.manifest.shard_lists import eval_only, read_shard_list
    from pipeline_lib.utils.errors import UserError

    specification = MotionSpec.model_validate_json(options.specification)
    place = (options.output, max(1, options.threads), options.max_failed_fraction)
    if options.videos is None and specification.motion_kind.reads_lists:
        raise UserError(f"--videos is missing: the list of the shard's videos, which `{specification.motion}` needs.")
    if METHODS[specification.motion_kind.method].reads_files:
        from pipeline_lib.motion.precomputed import pack_motion

        pack_motion(specification, options.frames, options.videos, *place)
    else:
        from pipeline_lib.motion.extract import extract_motion

        beside = TypeAdapter(list[MotionSpec]).validate_json(options.beside)
        judged = None if options.videos is None else eval_only(read_shard_list(options.videos))
        extract_motion(specification, options.frames, *place, beside, judged)
    return 0
