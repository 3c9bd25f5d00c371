"""``gradcam``: where in a video a trained network sees what speaks for a class, beside a second network."""

import argparse

from pipeline_lib.orchestration.by_name import add_picture_arguments, check_picture, load_named

HELP = "where in a video a network sees what speaks for a class (Grad-CAM), as a picture or a film"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_picture_arguments(parser)
    parser.add_argument("--experiment", required=True, help="trained experiment with a classifier")
    parser.add_argument("--against", metavar="EXPERIMENT", help="a second one, shown beside it")
    parser.add_argument("--endpoint", help="whose activation is weighted (default: the deepest with 4×4 positions)")
    parser.add_argument("--against-endpoint", metavar="ENDPOINT", help="of the second (default: the same)")
    parser.add_argument("--class", dest="class_name", help="name of the class (default: what each network predicts)")
    parser.add_argument(
        "--over",
        choices=("space", "space_time"),
        default="space",
        help="what gradients are averaged over: space weights each time step apart (default: space)",
    )
    parser.add_argument("--clips", default="1", help="uniformly spaced clips, or all_frames (default: 1, the middle)")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.utils.errors import UserError

    check_picture(options)
    if options.clips != "all_frames" and not (options.clips.isdigit() and int(options.clips) > 0):
        raise UserError(f"--clips {options.clips}: give a positive number or all_frames.")
    if options.against_endpoint and not options.against:
        raise UserError("--against-endpoint needs --against, the second experiment.")

    from pipeline_lib.inference.gradcam.render import write_gradcam

    clips = options.clips if options.clips == "all_frames" else int(options.clips)
    wanted = [(options.experiment, options.endpoint)]
    if options.against:
        wanted.append((options.against, options.against_endpoint or options.endpoint))
    cams = []
    for name, endpoint in wanted:
        cam = load_named(options, name).gradcam(options.video, options.class_name, endpoint, clips, options.over)
        if not cam.maps.any():
            print(f"{name}: nothing in these frames speaks for `{cam.class_name}` at {cam.endpoint}; its map is empty.")
        cams.append(cam)
    write_gradcam(options.out, cams, options.moments)
    for cam in cams:
        print(f"{cam.experiment} at {cam.endpoint}: {cam.class_name} ({100 * cam.probability:.1f} %)")
    print(f"{options.out}: {cams[0].seconds.shape[0]} clip(s) of {cams[0].seconds.shape[1]} frames of {options.video}")
    return 0
