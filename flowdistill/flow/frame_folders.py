"""Find and probe videos that are stored as folders of numbered images.

Probing processes import this module, so it must not import torch.
"""

import logging
from dataclasses import replace
from pathlib import Path

from pipeline_lib.artifacts.checksums import digest, file_digest
from pipeline_lib.datasets.matching import FileIndex
from pipeline_lib.utils.errors import first_few
from pipeline_lib.video.content import frame_files, read_frame_folder
from pipeline_lib.video.probe import Probe, probe_file

logger = logging.getLogger(__name__)


def find_frame_folders(root: Path, output: Path) -> list[Path]:
    """List the innermost folders with images, which are ``root`` itself or below it.

    Args:
        root: The folder to search.
        output: The command's output folder. If it is below ``root``, its images are results and not inputs.
    """
    folders = [root, *map(Path, sorted(FileIndex([str(root)], folders=True).files()))]
    if not root.resolve().is_relative_to(output.resolve()):
        folders = [folder for folder in folders if not folder.resolve().is_relative_to(output.resolve())]
    # In the layout of TSN, the subfolders u and v hold a video's flow.
    folders = [folder for folder in folders if folder == root or folder.name not in ("u", "v")]
    folders = [folder for folder in folders if frame_files(folder)]

    parents = {parent for folder in folders for parent in folder.parents}
    outer = [str(folder) for folder in folders if folder in parents]
    if outer:
        logger.warning(f"warning: skipping the images that lie next to folders of frames in {first_few(outer)}")
    return [folder for folder in folders if folder not in parents]


def probe_input(path: Path, decode: bool) -> Probe:
    """Probe a video file or a folder of frames. Unlike in a manifest, the digest of a folder covers its pixels."""
    probe = probe_file(path, decode, describe_content=False)
    if not path.is_dir() or not decode:
        return probe
    content = digest([file_digest(frame) for frame in read_frame_folder(path).frames])
    return replace(probe, content_digest=content, sampled_digest=probe.content_digest)
