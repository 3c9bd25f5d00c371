"""Export stored predictions, and visualize flow, Grad-CAM, weights and results."""

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from typer import Argument, Option

from flowdistill.cli import common
from pipeline_lib.artifacts.layout import SCORES
from pipeline_lib.utils import cpu
from pipeline_lib.utils.errors import UserError, nearest

visualize = common.App(name="visualize", help="Render optical flow, Grad-CAM, weights and report plots.")

Video = Annotated[Path, Argument(help="Video file.")]
PlotOutput = Annotated[Path, common.output_option("Image to write (.png, .svg).")]
ClipOutput = Annotated[Path, common.output_option("Image (.png, .svg) or video (.mp4) to write.")]
NumColumns = Annotated[int | None, Option(min=1, help="How many time steps an image shows.", show_default="6")]


def _find_scores(path: Path) -> Path:
    """Return the scores that an argument names. Reject any other file, which the reader would report as corrupt."""
    from flowdistill.runs.distill_folder import DistillFolder
    from pipeline_lib.artifacts.provenance import read_record

    folder = DistillFolder.find(path)
    if folder is not None:
        return folder.scores()

    provenance = read_record(path) if path.suffix == ".h5" else {}
    if path.exists() and provenance is not None and "task" not in (provenance.get("parameters") or {}):
        sibling = (path if path.is_dir() else path.parent) / SCORES
        hint = f"Did you mean {sibling}?" if sibling.is_file() else f"Pass the {SCORES} of an evaluation or ensemble."
        raise UserError(f"{path} holds no predictions. {hint}")
    return path


def export_predictions(
    scores: Annotated[Path, Argument(help="A scores.h5 file, or a model of `distill`, such as d3d/baseline.")],
    output: Annotated[Path, common.output_option("File to write.")],
    file_format: Annotated[
        Literal["csv", "something", "ava"],
        Option("--format", help="Write plain CSV, a Something-Something submission, or input for AVA's evaluator."),
    ] = "csv",
    top: Annotated[
        int | None,
        Option(min=1, help="The number of top classes to write per video or box.", show_default="5; all for ava"),
    ] = None,
    actions: Annotated[Path | None, Option(help="AVA's label map (.pbtxt), for --format ava.")] = None,
) -> None:
    """Write an experiment's stored predictions as CSV or in a benchmark's submission format."""
    from pipeline_lib.tasks import files

    common.reject_options(f"--format {file_format}", actions=file_format != "ava" and actions)
    if output.suffix == ".json":
        raise UserError(f"--output {output}: predictions are not written as JSON. Use .csv.")
    scores = _find_scores(scores)
    common.check_output(output, inputs=[scores])
    # AVA's script ranks every class of every box, and counts an omitted class as a miss.
    top = top or (sys.maxsize if file_format == "ava" else 5)
    files.export_predictions(scores, output, file_format, files.ExportOptions(top, actions))
    print(f"{output}: {len(files.PredictionsFile(scores).ids)} videos")


@dataclass(kw_only=True)
class FlowOptions:
    """Options of the commands that compute a video's motion."""

    frame_offset: Annotated[int, Option(help="Compute motion from frame t to frame t + offset.")] = 1
    short_side: Annotated[int, Option(min=16, help="Downscale frames to this short side.")] = 256
    max_frames: Annotated[int | None, Option(min=2, help="Maximum number of frames.", show_default="1 GiB of flow")] = (
        None
    )
    normalize_contrast: Annotated[bool, Option("--normalize-contrast", help="Enhance low-contrast video.")] = False
    device: common.Device = "auto"
    cores: common.Cores = None

    def read(self, video: Path) -> tuple[Any, float]:
        """Return a video's frames and their rate."""
        from flowdistill.flow.in_memory import read_video

        return read_video(video, self.short_side, self.max_frames, self.normalize_contrast)

    def compute(self, option: str, name: str, parameters: dict[str, Any], frames: Any) -> tuple[Any, Any]:
        """Build a motion method and run it, and return the method and its motion fields.

        Args:
            option: The flag that named the method, for error messages.
            name: The method, such as ``tvl1``.
            parameters: Overrides of its defaults.
            frames: The decoded video, as ``video_motion`` takes it.
        """
        from pipeline_lib.config.data import Motion
        from pipeline_lib.motion.base import create_method
        from pipeline_lib.motion.visualize import video_motion
        from pipeline_lib.utils.device import choose_device

        common.check_motion(option, name, self.frame_offset)
        config = Motion(method=name, frame_offset=self.frame_offset, parameters=parameters)
        method = create_method(config, choose_device(self.device, without_gpu="warn"), self.cores or cpu.cores())
        return method, video_motion(method, frames, self.frame_offset)


@visualize.command()
def flow(
    video: Video,
    output: Annotated[Path, common.output_option("Video (.mp4) to write.")],
    method: Annotated[str, Option(help="Motion method: tvl1, farneback, raft, frame_difference, …")] = "tvl1",
    parameters: Annotated[str, Option(help="The method's parameters as JSON.")] = "{}",
    *,
    options: FlowOptions,
) -> None:
    """Compute a video's optical flow and render it next to the frames."""
    from pipeline_lib.motion.visualize import side_by_side, write_video

    common.check_output(output, (".mp4",), [video])
    frames, fps = options.read(video)
    _, fields = options.compute("--method", method, common.parse_parameters(parameters), frames)
    write_video(output, side_by_side(frames, fields, options.frame_offset), fps)
    print(f"{output}: {len(fields)} fields of {frames.shape[2]}×{frames.shape[1]} px by {method}")


@visualize.command()
def compare_flow(
    video: Video,
    methods: Annotated[
        str, Option(help="The methods to compare, as in tvl1,tvl1:opencv,raft. The first is the reference.")
    ] = "tvl1,farneback",
    output: Annotated[Path | None, common.output_option("Image to write (.png).")] = None,
    parameters: Annotated[str, Option(help="A JSON object that maps each method to its parameters.")] = "{}",
    *,
    options: FlowOptions,
) -> None:
    """Compare motion methods on a video by their end-point error, and render them side by side."""
    import cv2
    import numpy as np

    from pipeline_lib.artifacts.atomic import write_bytes
    from pipeline_lib.config.motions import METHODS
    from pipeline_lib.motion.base import pair_indices
    from pipeline_lib.motion.visualize import comparison_image, summarize

    if output is not None:
        common.check_output(output, (".png",), [video])
    names = [name.strip() for name in methods.split(",")]
    by_method = common.parse_parameters(parameters)
    if len(names) < 2:
        raise UserError(f"--methods {methods}: expected at least two, separated by commas.")
    keys = {*names, *(name.partition(":")[0] for name in names)}
    if not all(key in keys and isinstance(value, dict) for key, value in by_method.items()):
        raise UserError(f'--parameters {parameters}: expected parameters by method, such as {{"{names[0]}": {{…}}}}.')
    frames, _ = options.read(video)
    fields = []
    flow_names = []
    flows = []
    for name in names:
        method, _, mode = name.partition(":")
        values = by_method.get(name, by_method.get(method, {})) | ({"mode": mode} if mode else {})
        estimator, field = options.compute("--methods", method, values, frames)
        fields.append(field)
        if METHODS[method].is_flow:
            flow_names.append(name)
            flows.append(field)
        else:
            size = np.abs(field)
            print(f"{name}: mean {size.mean():.4f} {estimator.quantization.unit}, p99 {np.percentile(size, 99):.3f}")
    for name, field in zip(flow_names[1:], flows[1:], strict=True):
        stats = summarize(field, flows[0])
        print(
            f"{name} against {flow_names[0]}: mean {stats['mean']:.4f} px, median {stats['median']:.4f}, "
            f"p99 {stats['p99']:.3f}, within 0.1 px {100 * stats['fraction_within_0.1']:.1f} %, "
            f"reference magnitude {stats['reference_magnitude']:.2f} px"
        )
    if output is not None:
        middle = len(fields[0]) // 2
        frame, _ = pair_indices(len(frames), options.frame_offset)[middle]
        image = comparison_image(frames[frame], [field[middle] for field in fields])
        write_bytes(output, cv2.imencode(".png", image[..., ::-1])[1].tobytes())
        errors = f"; second row: end-point error against {flow_names[0]}" if len(flows) > 1 else ""
        print(f"{output}: frame {frame}, then {', '.join(names)}{errors}")


def _check_clip_output(output: Path, video: Path, num_columns: int | None) -> None:
    common.check_output(output, (".png", ".svg", ".mp4"), [video])
    common.reject_options("an .mp4", num_columns=output.suffix == ".mp4" and num_columns)


@visualize.command()
def predicted_flow(
    model: Annotated[str, Argument(help="A trained flow probe, named as for `predict`.")],
    video: Video,
    output: ClipOutput,
    compare_to: Annotated[
        list[str] | None, Option(metavar="MODEL", help="Another probe to show. Can be repeated.")
    ] = None,
    clips: Annotated[Literal["1", "all_frames"], Option(help="The center clip, or the whole video.")] = "1",
    num_columns: NumColumns = None,
    *,
    options: common.ModelOptions,
) -> None:
    """Render the flow that probes decode from a model's features, next to the reference flow."""
    _check_clip_output(output, video, num_columns)

    from pipeline_lib.report.plots.flow_probe import write_predicted_flow

    probes = (options.load(name) for name in [model, *(compare_to or [])])
    results = [probe.flow(video, "all_frames" if clips == "all_frames" else 1) for probe in probes]
    write_predicted_flow(output, results, num_columns or 6)
    for result in results:
        print(f"{result.experiment} at {result.endpoint}: end-point error {result.error:.3f} px")
    print(f"{output}: {len(results[0].frames)} time steps of {video}")


@visualize.command()
def gradcam(
    model: common.Model,
    video: Video,
    output: ClipOutput,
    endpoint: Annotated[str | None, Option(help="Target layer.", show_default="the deepest of at least 4×4")] = None,
    compare_to: Annotated[str | None, Option(metavar="MODEL", help="A second model to show.")] = None,
    compare_endpoint: Annotated[str | None, Option(help="Layer of --compare-to.", show_default="--endpoint")] = None,
    class_name: Annotated[str | None, Option("--class", help="Target class.", show_default="the predicted one")] = None,
    over: Annotated[Literal["space", "space_time"], Option(help="Axes to average the gradients over.")] = "space",
    clips: Annotated[str, Option(help="The number of evenly spaced clips, or `all_frames` for one long clip.")] = "1",
    num_columns: NumColumns = None,
    *,
    options: common.ModelOptions,
) -> None:
    """Render a model's Grad-CAM heatmaps for a video."""
    _check_clip_output(output, video, num_columns)
    num_clips = common.parse_clips(clips)
    if compare_endpoint and not compare_to:
        raise UserError("--compare-endpoint needs --compare-to.")

    from flowdistill.inference.gradcam_figure import gradcam_filmstrip

    cams = [options.load(model).gradcam(video, class_name, endpoint, num_clips, over)]
    if compare_to:
        cams.append(options.load(compare_to).gradcam(video, class_name, compare_endpoint or endpoint, num_clips, over))
    gradcam_filmstrip(cams).write(output, num_columns or 6)
    for cam in cams:
        note = "" if cam.maps.any() else "; the map is empty, because no activation supports this class"
        print(f"{cam.experiment} at {cam.endpoint}: {cam.class_name} ({100 * cam.probability:.1f} %){note}")
    print(f"{output}: {cams[0].seconds.shape[0]} clip(s) of {cams[0].seconds.shape[1]} frames of {video}")


@visualize.command()
def weights(
    model: common.Model,
    output: PlotOutput,
    layer: Annotated[
        list[str] | None, Option(help="Layer to plot, or all. Can be repeated.", show_default="four")
    ] = None,
    *,
    options: common.WeightsOptions,
) -> None:
    """Plot the distribution of a model's convolution weights per temporal offset."""
    from flowdistill.runs.model_names import locate_network
    from pipeline_lib.report.plots.representations import QUANTILES, read_layers, select_layers, weights_figure
    from pipeline_lib.report.plotting import save_figure
    from pipeline_lib.utils.text import text_table

    common.check_output(output, (".png", ".svg"))
    layers = read_layers(locate_network(model, **vars(options)))
    save_figure(output, weights_figure(model, select_layers(layers, layer)))
    rows = []
    for entry in layers:
        for offset, spread, quantiles in zip(entry.offsets, entry.spread, entry.quantiles, strict=True):
            values = [f"{value:.4f}" for value in (spread, *quantiles)]
            rows.append([entry.layer, f"{offset:+d}" if offset else "0", *values])
    print(text_table(["layer", "offset", "spread", *(f"{100 * q:g} %" for q in QUANTILES)], rows))
    print(f"{output}: boxes span the 25th to 75th percentile, whiskers the 2.5th to 97.5th")


@visualize.command()
def plot(
    name: Annotated[str, Argument(help="A name from `list plots`, such as class-differences.")],
    target: common.Target,
    output: PlotOutput,
    *,
    config: common.ResultOptions,
) -> None:
    """Save a plot of a target's report. If it has several figures, the files are numbered."""
    from pipeline_lib.orchestration.status import stale_warning
    from pipeline_lib.report.build import PLOTS
    from pipeline_lib.report.collect import collect
    from pipeline_lib.report.plotting import save_figure

    if name not in PLOTS:
        raise UserError(f"There is no plot `{name}`. {nearest(name, PLOTS)}")
    common.check_output(output, (".png", ".svg"))
    target = config.resolve(target)
    target = config.plan.report_name(target)
    figures = PLOTS[name].draw(collect(config.plan.report(target), config.layout.root))
    if not figures:
        raise UserError(f"Cannot plot {name} for {target}: it needs {PLOTS[name].needs}.")
    for number, figure in enumerate(figures, 1):
        path = output if len(figures) == 1 else output.with_stem(f"{output.stem}-{number}")
        save_figure(path, figure.figure)
        print(f"{path}: {figure.caption or figure.title}")
    warning = stale_warning(config.plan_of_results, target)
    if warning:
        print(warning)
