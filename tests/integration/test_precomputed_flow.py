"""Pack precomputed frames and flow into motion shards through Snakemake, and detect changes to them."""

import pytest
import yaml
from rawframes import write_raw_frames
from small_project import copy_sources

pytestmark = pytest.mark.slow

OVERLAY = {
    "datasets": {"own": {"format": "rawframes", "videos": ["tree"], "num_shards": 1, "fps": 25.0}},
    "motions": {"own_flow": {"method": "precomputed", "parameters": {"written_bound": 20.0}}},
}
MOTION = "output/motion/own/short64_native/own_flow/000.h5"


@pytest.mark.media
def test_precomputed_flow_is_packed_and_repacked_when_its_bound_or_files_change(repository, media, tmp_path):
    project = copy_sources(repository, tmp_path / "project")
    for number, label in enumerate(("a", "b")):
        folder = project.folder / "tree" / label / "one"
        write_raw_frames(media / "clips" / "abseiling.mp4", folder, start=2.0 * number)
    (project.folder / "small.yaml").write_text(yaml.safe_dump(OVERLAY))
    assert set(project.succeed(MOTION).jobs) == {"manifest", "extract_frames", "extract_motion_on_cpu"}
    assert not project.plan(MOTION).jobs
    project.edit("small.yaml", "written_bound: 20.0", "written_bound: 10.0")
    edited = project.plan(MOTION)
    assert set(edited.jobs) == {"extract_motion_on_cpu"}
    assert "parameters.written_bound" in edited.text
    project.edit("small.yaml", "written_bound: 10.0", "written_bound: 20.0")
    # The next manifest detects that the content of one flow image has changed.
    flow = project.folder / "tree" / "b" / "one" / "flow_x_00003.jpg"
    flow.write_bytes(flow.read_bytes() + b" ")
    forced = project.succeed(MOTION, options=("--forcerun", "manifest"))
    assert forced.jobs["manifest"] == forced.jobs["extract_motion_on_cpu"] == 1
    assert not project.plan(MOTION).jobs
