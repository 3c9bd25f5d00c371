"""Define `flow`, which writes the optical flow of videos as denseflow does."""

import glob
import logging
import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from typer import Argument, Option

from flowdistill.cli import common
from pipeline_lib.utils import cpu
from pipeline_lib.utils.errors import UserError, counted, first_few

if TYPE_CHECKING:
    from flowdistill.flow.files import FileFormat
    from pipeline_lib.config.data import Motion

logger = logging.getLogger(__name__)

# Flow is clipped as in MMAction2's scripts and denseflow's examples, and the other motions as in the workflow.
_DEFAULT_BOUND = 20.0
_OTHER_BOUNDS = {"flow_edges": 10.0, "frame_difference": 255.0}


def _motion_option(*names: str, **settings: Any) -> Any:
    return Option(*names, rich_help_panel="Computing the flow", **settings)


def _file_option(*names: str, **settings: Any) -> Any:
    return Option(*names, rich_help_panel="Files", **settings)


@dataclass(kw_only=True)
class MotionOptions:
    """Options that choose the frames and how their motion is computed."""

    method: Annotated[str, _motion_option(help="tvl1, farneback, dis, raft, flow_edges or frame_difference.")] = "tvl1"
    parameters: Annotated[str | None, _motion_option(help="The method's parameters as JSON.")] = None
    frame_offset: Annotated[int, _motion_option(help="Compute the flow from frame t to frame t + offset.")] = 1
    short_side: Annotated[int | None, _motion_option(min=16, help="Downscale frames to this short side.")] = None
    size: Annotated[str | None, _motion_option(help="Resize frames to exactly this size.", metavar="WxH")] = None
    fps: Annotated[float | None, _motion_option(min=0.001, help="Drop or repeat frames to reach this rate.")] = None
    normalize_contrast: Annotated[bool, _motion_option("--normalize-contrast", help="Enhance low-contrast video.")] = (
        False
    )
    on_decode_error: Annotated[
        Literal["reject", "keep"], _motion_option(help="Skip a damaged video, or keep the frames that decode.")
    ] = "reject"
    device: Annotated[Literal["auto", "cpu", "cuda"], _motion_option(help="Device to run on.")] = "auto"

    def motion(self) -> "Motion":
        """Validate the method and its parameters."""
        from pipeline_lib.config.data import Motion

        common.check_motion("--method", self.method, self.frame_offset)
        bound = _OTHER_BOUNDS.get(self.method, _DEFAULT_BOUND)
        parameters = common.parse_parameters(self.parameters or "{}")
        return Motion(method=self.method, frame_offset=self.frame_offset, bound=bound, parameters=parameters)

    def parsed_size(self) -> tuple[int, int] | None:
        """Parse ``--size`` as a width and a height."""
        if self.size is None:
            return None
        common.reject_options("frames of a fixed --size", short_side=self.short_side)
        match = re.fullmatch(r"([1-9]\d{0,3})[x×]([1-9]\d{0,3})", self.size)
        if match is None:
            raise UserError(f"--size {self.size}: expected a width and a height in pixels, such as 340x256.")
        return int(match[1]), int(match[2])


@dataclass(kw_only=True)
class FileOptions:
    """Options that choose the files to write."""

    format: Annotated[
        Literal["jpg", "npy"], _file_option(help="denseflow's 8-bit images, or one float32 array per video.")
    ] = "jpg"
    frames: Annotated[bool, _file_option("--frames", help="Also write the RGB frames, as img_00000.jpg.")] = False
    bound: Annotated[float | None, _file_option(min=0.001, help="Clip images at ±bound pixels.", show_default="20")] = (
        None
    )
    quality: Annotated[int | None, _file_option(min=1, max=100, help="JPEG quality.", show_default="95")] = None
    start_index: Annotated[
        int | None, _file_option(min=0, max=1, help="Number of the first image.", show_default="0")
    ] = None
    class_folder: Annotated[
        bool, _file_option("--class-folder", help="Name each output folder PARENT/VIDEO, after the video's own folder.")
    ] = False
    overwrite: Annotated[
        bool, _file_option("--overwrite", help="Replace this command's own files that have other options or sources.")
    ] = False

    def file_format(self, kind: "Motion") -> "FileFormat":
        """Return the format in which to store a motion."""
        from flowdistill.flow.files import FileFormat

        if self.format == "npy":
            common.reject_options("--format npy, whose values are not clipped", bound=self.bound)
            if not self.frames:
                common.reject_options("--format npy", quality=self.quality, start_index=self.start_index)
        file_format = FileFormat(kind.channels, kind.frame_offset, self.bound or kind.bound, self.format)
        return replace(file_format, quality=self.quality or file_format.quality, start_index=self.start_index or 0)


def _find_videos(patterns: Sequence[str], output: Path, class_folder: bool) -> dict[Path, str]:
    """Map the absolute path of each video to its name: the path below the folder that was passed, or its own name."""
    videos: dict[Path, str] = {}
    root = Path(os.path.normpath(output.absolute()))
    for pattern in patterns:
        _check_local(pattern)
        if not os.path.lexists(pattern) and not glob.has_magic(pattern):
            raise UserError(f"{pattern}: there is no such file or folder.")

        is_folder = Path(pattern).is_dir()
        for video in _expand(pattern, output):
            _check_local(video)
            # Links are resolved only where necessary, because their names are the ones that the user has chosen.
            path = Path(video).absolute()
            if ".." in path.parts:
                path = path.resolve() if path.name == ".." else path.parent.resolve() / path.name

            if path.is_dir() and path.resolve() == output.resolve():
                raise UserError(
                    f"--output {output} is a video's own folder of frames. To add the flow to it, pass the folder "
                    f"above it: --output {shlex.quote(str(path.parent))}"
                )
            if path.is_dir() and path.is_relative_to(root):
                # Frames that are in the output folder already get their flow in place, however they were listed.
                name = path.relative_to(root)
            elif class_folder:
                name = Path(path.parent.name, path.name)
            elif is_folder and Path(video) != Path(pattern):
                name = Path(video).relative_to(pattern)
            else:
                name = Path(path.name)
            videos.setdefault(path, name.as_posix())
    return videos


def _expand(pattern: str, output: Path) -> list[str]:
    """List the video files that an argument stands for or, if there are none, its folders of frames."""
    from flowdistill.cli.batch import expand_videos
    from flowdistill.flow.frame_folders import find_frame_folders

    videos = expand_videos([pattern])
    problem = videos.get(pattern)
    if Path(pattern).is_dir():
        folders = list(map(str, find_frame_folders(Path(pattern), output)))
    else:
        matches = sorted(glob.glob(pattern, recursive=True)) if problem else []  # noqa: PTH207
        roots = filter(Path.is_dir, map(Path, matches))
        folders = [str(folder) for root in roots for folder in find_frame_folders(root, output)]

    if problem and not folders:
        raise UserError(f"{pattern}: {problem}, and there are no folders of frames either.")
    if problem:
        return folders
    # Frames that lie next to videos have usually been extracted from them.
    if folders:
        logger.warning(f"warning: {pattern} has video files, so its images are skipped: {first_few(folders)}")
    return list(videos)


def _check_local(video: str) -> None:
    from pipeline_lib.utils.storage import is_remote

    if is_remote(video):
        raise UserError("`flow` reads only local files. Download the videos, or mount their bucket.")


def flow(
    videos: Annotated[
        list[str],
        Argument(help="Videos, folders of videos or of frames, patterns, or .txt lists."),
    ],
    output: Annotated[Path, common.output_option("The folder to write, which gets one subfolder per video.")],
    *,
    files: FileOptions,
    options: MotionOptions,
    cores: common.Cores = None,
) -> int:
    """Compute the optical flow of videos, and write it as denseflow does or as float arrays.

    It uses all cores or GPUs, and needs no configuration file.
    It only adds files, so the output folder may already hold frames, or be the input folder.
    Run the same command again to resume or to add new videos, or several times at once to share the work.
    Bad videos are skipped and reported, and the exit status is then 1.
    """
    common.check_output(output / ".flowdistill")
    kind = options.motion()
    size = options.parsed_size()
    paths = _find_videos(videos, output, files.class_folder)
    if any(path.is_dir() for path in paths):
        common.reject_options("folders of frames, whose frame rate is unknown", fps=options.fps)

    from flowdistill.flow.folder import ADJUSTED, FAILED, write_motion
    from flowdistill.flow.planning import Destination
    from flowdistill.flow.sources import FrameOptions

    destination = Destination(output, files.file_format(kind), files.frames, files.overwrite)
    summary = write_motion(
        paths,
        kind,
        FrameOptions(options.short_side, size, options.fps, options.normalize_contrast),
        destination,
        device=options.device,
        num_threads=cores or cpu.cores(),
        keep_corrupt=options.on_decode_error == "keep",
    )

    counts = f"{counted(summary.num_written, 'video')} written, {summary.num_up_to_date} up to date"
    details = f", bound {destination.file_format.bound:g}" if files.format == "jpg" else ""
    print(f"{output}: {counts}, {len(summary.problems)} failed ({kind.method}{details})")
    if summary.adjustments:
        adjusted = counted(len(summary.adjustments), "video")
        print(f"There are warnings about {adjusted}, which are listed in {output / ADJUSTED}.")
    if summary.problems:
        problems = (f"{video}: {problem}" for video, problem in summary.problems.items())
        print("  " + first_few(problems, separator="\n  "))
        print(f"The failed videos are listed in {output / FAILED}.")
    return 1 if summary.problems else 0
