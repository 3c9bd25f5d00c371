"""``flow``: the motion of a video as a film or as numbers, or a comparison of methods."""

import argparse
import json
from pathlib import Path
from typing import Any

from pipeline_lib.orchestration.by_name import keep_inputs
from pipeline_lib.utils.gpu import cores

HELP = "flow of a video as a film (.mp4) or numbers (.h5); `flow compare VIDEO` compares methods"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    from pipeline_lib.config.motions import METHODS

    parser.add_argument("video", nargs="+", help="the video; or `compare` and the video")
    parser.add_argument(
        "--method",
        choices=[name for name, one in METHODS.items() if not one.reads_files],
        default="tvl1",
        help="motion method (default: tvl1)",
    )
    parser.add_argument(
        "--methods",
        default="tvl1,farneback",
        help="compare: methods, the first is the reference (default: %(default)s)",
    )
    parser.add_argument("--parameters", default="{}", help="the method's parameters as JSON; compare: by method")
    parser.add_argument("--gap", type=int, default=1, help="flow from frame t to t + GAP (default: 1)")
    parser.add_argument("--out", type=Path, help="flow.mp4 or flow.h5; compare: a picture (.png)")
    parser.add_argument("--short-side", type=int, default=256, help="scale down to this (default: 256)")
    parser.add_argument("--frames", type=int, default=250, help="at most this many frames (default: 250)")
    parser.add_argument("--device", choices=("auto", "cpu", "cuda"), default="auto")
    parser.add_argument("--threads", type=int, default=0, help="CPU threads (default: all)")


def _parameters(text: str) -> dict[str, Any]:
    from pipeline_lib.utils.errors import UserError

    try:
        value = json.loads(text)
    except ValueError as error:
        raise UserError(f"--parameters is not JSON: {error}") from error
    if not isinstance(value, dict):
        raise UserError('--parameters must be a JSON object, for example {"iterations": 30}')
    return value


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.utils.errors import UserError

    words = list(options.video)
    compare = words[0] == "compare" and len(words) == 2
    if len(words) != (2 if compare else 1):
        raise UserError("give one video: `flow VIDEO --out flow.mp4`, or `flow compare VIDEO`")
    if options.gap == 0:
        raise UserError("--gap is 0; it must be at least 1 or at most −1")
    for name, least in (("short_side", 16), ("frames", 2), ("threads", 0)):
        if getattr(options, name) < least:
            raise UserError(f"--{name.replace('_', '-')} is {getattr(options, name)}; it must be at least {least}")
    video = Path(words[-1])
    if options.out is not None:
        keep_inputs([options.out], [video])
    return _compare(options, video) if compare else _film(options, video)


def _fields(options: argparse.Namespace, name: str, parameters: dict[str, Any], frames: Any) -> tuple[Any, Any]:
    """The method and its motion of the frames."""
    from pipeline_lib.config.data import Motion
    from pipeline_lib.motion.base import create_method
    from pipeline_lib.motion.visualize import compute
    from pipeline_lib.utils.device import choose_device

    kind = Motion(method=name, frame_offset=options.gap, parameters=parameters)
    device = choose_device(options.device, without_gpu="warn")
    method = create_method(kind, device, options.threads or cores())
    return method, compute(method, frames, options.gap)


def _film(options: argparse.Namespace, video: Path) -> int:
    from pipeline_lib.motion.visualize import read_video, side_by_side, write_hdf5, write_video
    from pipeline_lib.utils.errors import UserError

    out = options.out
    if out is None or out.suffix not in (".mp4", ".h5"):
        raise UserError(f"--out is {out}; it must end in .mp4 (a film) or .h5 (the numbers)")
    frames, rate = read_video(video, options.short_side, options.frames)
    method, fields = _fields(options, options.method, _parameters(options.parameters), frames)
    if out.suffix == ".mp4":
        write_video(out, side_by_side(frames, fields, options.gap), rate)
    else:
        attributes = {
            "method": options.method,
            "parameters": json.dumps(method.parameters, sort_keys=True),
            "frame_offset": options.gap,
            "channels": json.dumps(method.quantization.channels),
            "unit": method.quantization.unit,
            "fps": rate,
        }
        write_hdf5(out, fields, attributes)
    print(f"{out}: {len(fields)} fields of {frames.shape[2]}×{frames.shape[1]} px by {options.method}")
    return 0


def _compare(options: argparse.Namespace, video: Path) -> int:
    import cv2
    import numpy as np

    from pipeline_lib.artifacts.atomic import write_bytes
    from pipeline_lib.config.motions import METHODS
    from pipeline_lib.motion.base import pair_indices
    from pipeline_lib.motion.visualize import comparison, comparison_image, read_video
    from pipeline_lib.utils.errors import UserError

    if options.out is not None and options.out.suffix != ".png":
        raise UserError(f"--out is {options.out}; compare writes a .png")
    names = [name.strip() for name in options.methods.split(",")]
    valid = [name for name, method in METHODS.items() if not method.reads_files]
    unknown = [name for name in names if name.partition(":")[0] not in valid]
    if len(names) < 2 or unknown:
        raise UserError(
            f"--methods is {options.methods!r}; give two or more of {', '.join(valid)}, with a comma between; "
            "tvl1:opencv and tvl1:library are TV-L1 in these modes"
        )
    parameters = _parameters(options.parameters)
    keys = {*names, *(name.partition(":")[0] for name in names)}
    if not parameters.keys() <= keys or not all(isinstance(own, dict) for own in parameters.values()):
        raise UserError(
            f"--parameters {options.parameters}: compare takes them by method, for example "
            f'{{"{names[0]}": {{…}}}}; the methods are {", ".join(names)}'
        )
    frames, _ = read_video(video, options.short_side, options.frames)
    fields, units = [], []
    for name in names:
        method, _, mode = name.partition(":")
        own = dict(parameters.get(name, parameters.get(method, {}))) | ({"mode": mode} if mode else {})
        made, field = _fields(options, method, own, frames)
        fields.append(field)
        units.append(made.quantization.unit)
    # Only flow has an end-point; of other motion the size is told.
    is_flow = [METHODS[name.partition(":")[0]].is_flow for name in names]
    flows = [place for place, yes in enumerate(is_flow) if yes]
    for place, name in enumerate(names):
        if place not in flows:
            size = np.abs(fields[place])
            print(f"{name}: mean {size.mean():.4f} {units[place]}, p99 {np.percentile(size, 99):.3f}")
    for row in comparison([names[place] for place in flows], [fields[place] for place in flows]) if flows else []:
        print(
            f"{row['method']} against {row['reference']}: mean {row['mean']:.4f} px, median {row['median']:.4f}, "
            f"p99 {row['p99']:.3f}, within 0.1 px {100 * row['fraction_within_0.1']:.1f} %, "
            f"the reference moves {row['reference_magnitude']:.2f} px"
        )
    if options.out is not None:
        middle = len(fields[0]) // 2
        first, _ = pair_indices(len(frames), options.gap)[middle]
        image = comparison_image(frames[first], [field[middle] for field in fields])
        write_bytes(options.out, cv2.imencode(".png", image[..., ::-1])[1].tobytes())
        below = f"; below, the distance of each flow from {names[flows[0]]}" if len(flows) > 1 else ""
        print(f"{options.out}: frame {first}, then {', '.join(names)}{below}")
    return 0
