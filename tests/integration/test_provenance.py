"""Trace a metric of a real run back to the annotation files, through the provenance record of each artifact."""

import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import pytest
from small_project import Project

from pipeline_lib import __version__
from pipeline_lib.artifacts.checksums import file_digest, write_checked_json
from pipeline_lib.video.content import read_shard_list, write_shard_list

pytestmark = pytest.mark.slow

METRICS = "output/evaluations/rgb_flow_demo/1-0/two_clips/metrics.json"


def provenance(project: Project, *arguments: str) -> tuple[int, str]:
    command = [sys.executable, "-m", "flowdistill", "provenance", *arguments]
    done = subprocess.run(command, cwd=project.folder, capture_output=True, text=True)
    assert not done.stderr, done.stderr
    return done.returncode, done.stdout


def links(link: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield link
    for source in link["inputs"]:
        yield from links(source)


def test_a_metric_is_traced_to_the_annotation_files_and_changes_are_flagged(
    finished: Project, project: Project
) -> None:
    # The copied sidecar refers to the original project's lists, so point it at the copy's lists.
    sidecar = project.output / "manifests/synthetic/summary.json.run.json"
    moved = json.loads(sidecar.read_text().replace(str(finished.folder), str(project.folder)))
    write_checked_json(sidecar, moved)
    status, text = provenance(project, METRICS, "--json")
    chain = list(links(json.loads(text)))
    assert status == 0 and not [link for link in chain if link["state"]]
    actual = {link["name"].split(" (")[0]: link for link in chain}
    # The chain includes both ensemble members and their inputs.
    for name in (
        "evaluations/rgb_flow_demo/1-0/two_clips/metrics.json",
        "evaluations/baseline_demo/1-0/two_clips/scores.h5",
        "evaluations/teacher_demo/1-0/two_clips/scores.h5",
        "experiments/baseline_demo/1-0/weights.safetensors",
        "experiments/teacher_demo/1-0/weights.safetensors",
        "motion/synthetic/short64_native/tvl1_small/*.h5",
        "frames/synthetic/short64_native/*.h5",
        "manifests/synthetic/summary.json",
    ):
        assert name in actual, sorted(actual)
    # The chain ends at the user's annotation files.
    for file in ("train.csv", "validation.csv"):
        path = project.folder / "data" / file
        assert actual[str(path)]["facts"] == [f"sha256 {file_digest(path)}"]

    manifest = json.loads((project.output / "manifests/synthetic/summary.json").read_text())
    summary = {"manifests/synthetic/summary.json": manifest["digest"]}
    for name, link in actual.items():
        room = name.split("/")[0]
        if name.endswith("metrics.json") or "/shards/" in name or room == "":
            continue
        record = link["record"]
        assert record["code"]["version"] >= 1 and record["version"] == __version__ and "commit" in record, name
        assert record["parameters"] and record["python"] and record["inputs"] | record["beside"], name
        assert any(fact.startswith("made on ") and " UTC, in " in fact for fact in link["facts"]), (name, link["facts"])
        if room in ("experiments", "evaluations"):
            assert summary.items() <= (record["inputs"] | record["beside"]).items(), name
        if room in ("frames", "motion"):
            assert record["counts"]["videos"] > 0
        if room == "manifests":
            assert record["counts"] == manifest["status"]
    versions: dict[str, set[str]] = defaultdict(set)
    for name, link in actual.items():
        versions[name.split("/")[0]] |= set(link["record"].get("versions", {}))
    assert "ffmpeg" in versions["frames"]
    assert {"av", "libavcodec"} <= versions["manifests"]
    for room in ("motion", "experiments", "evaluations"):
        assert {"torch", "opencv-contrib-python-headless"} <= versions[room], room

    # A student's weights link to its teacher's weights.
    status, text = provenance(project, METRICS.replace("rgb_flow_demo", "d3d_demo"))
    assert status == 0
    assert text.index("experiments/d3d_demo") < text.index("experiments/teacher_demo")
    assert manifest["digest"] in text and str(project.folder / "data/train.csv") in text

    # After the annotations are edited, the chain flags the changed file.
    with open(project.folder / "data/train.csv", "a", encoding="utf-8") as file:
        file.write("data/train/another.mp4,left\n")
    status, text = provenance(project, METRICS)
    assert status == 1
    assert f"{project.folder / 'data/train.csv'}   !! changed since" in text
    # If only the manifest is rebuilt with different videos, the frames and all later artifacts are out of date.
    path = project.output / "manifests/synthetic/shards/001.json"
    write_shard_list(path, "synthetic", "001", read_shard_list(path)[1:])
    assert "manifests/synthetic/shards/*.json (2 files)   !! changed since: 001.json" in provenance(project, METRICS)[1]
    # A report links to every result that it shows.
    status, text = provenance(project, "output/report/demo.html")
    assert status == 1 and "evaluations/rgb_flow_demo/1-0/two_clips/scores.h5" in text
