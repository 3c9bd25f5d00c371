"""Run every code block in the documentation that is not marked "not run", on a small finished demo.

The reader's machine is simulated as follows. The demo is the small project's. ``my.yaml`` contains the YAML blocks of
docs/configuration.md and of the document under test. ``/data`` and ``/scratch`` are mapped to a temporary folder with
the lists and folders that my.yaml names. ``my_video.mp4`` and ``videos/CLASS/…`` are synthetic videos. Snakemake gets
``--dry-run`` unless the command trains nothing, and make always does.
"""

import itertools
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import documents
import forkserver
import pytest
import yaml
from documents import DOCUMENTS, Block, blocks, settings
from small_project import Project

pytestmark = pytest.mark.slow

# Commands with one of these options or targets are cheap, so they run without --dry-run.
CHEAP = ("--dry-run", "--unlock", "--lint", "--list", "--rulegraph", "--dag", "summary.json")
# test_tutorials.py runs the two tutorials on `fit`.
RUNNABLE = [
    path
    for path in DOCUMENTS
    if path.name not in ("fit.md", "timelines.md")
    and any(block.reason is None and block.language != "yaml" for block in blocks(path))
]
SNAKEMAKE = """#!/bin/bash
for word in "$@"; do case "$word" in {cheap}) exec {python} -m snakemake "$@";; esac; done
exec {python} -m snakemake --dry-run "$@"
"""
KINETICS = "label,youtube_id,time_start,time_end,split\n"


@dataclass
class Reader:
    """A reader's folder, with the finished demo and the files that the documentation assumes."""

    project: Project
    data: Path
    programs: Path

    def printed(self, text: str) -> str:
        """Redirect /data and /scratch in the text of a block to the temporary folder."""
        return text.replace("/data/", f"{self.data}/data/").replace("/scratch/", f"{self.data}/scratch/")

    def run(self, block: Block) -> str | None:
        """Run a block, and return a description of its failure, or None if it succeeds."""
        text = self.printed(block.text)
        if block.language == "python":
            file = self.programs / f"block_{block.path.stem}_{block.line}.py"
            file.write_text(text, encoding="utf-8")
            text = f"python {file}"
        environment = os.environ | {
            "PATH": f"{self.programs}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(self.project.folder),
        }
        done = subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-x", "-c", text],
            cwd=self.project.folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=300,
        )
        if done.returncode:
            return f"{block} ended with status {done.returncode}:\n{block.text}\n{done.stdout[-3000:]}"
        return None


def videos_of(project: Project) -> list[Path]:
    return sorted((project.folder / "data").rglob("*.mp4"))


def make_data(reader: Reader, overlay: dict[str, Any]) -> None:
    """Create the lists and folders that an overlay names, with two videos per Kinetics subset."""
    clips = videos_of(reader.project)
    for name, dataset in overlay.get("datasets", {}).items():
        for folder in [*dataset.get("videos", []), *dataset.get("replacements", [])]:
            path = Path(reader.printed(folder))
            path.mkdir(parents=True, exist_ok=True)
            if dataset.get("format") == "folder":
                for label, clip in zip(itertools.cycle(("left", "right")), clips[:4], strict=False):
                    (path / label).mkdir(exist_ok=True)
                    shutil.copyfile(clip, path / label / clip.name)
        for subset, file in dataset.get("annotations", {}).items():
            path = Path(reader.printed(file))
            path.parent.mkdir(parents=True, exist_ok=True)
            if not path.suffix:
                path.mkdir(exist_ok=True)
            elif name.startswith("kinetics") or dataset.get("format") == "kinetics":
                names = {"left": f"{subset}_left_", "right": f"{subset}_right", "gone": f"{subset}_gone_"}
                rows = [f"{'right' if word == 'right' else 'left'},{names[word]},0,10,{subset}\n" for word in names]
                path.write_text(KINETICS + "".join(rows), encoding="utf-8")
                # The third video has no file, so that the manifest has a problem to report.
                for word, clip in zip(("left", "right"), clips, strict=False):
                    shutil.copyfile(
                        clip, Path(reader.printed(dataset["videos"][0])) / f"{names[word]}_000000_000010.mp4"
                    )
            else:
                path.write_text("", encoding="utf-8")
        for key, line in (("ids", "train_left_"), ("classes", "left")):
            if file := (dataset.get("filter") or {}).get(key):
                path = reader.project.folder / reader.printed(file)
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(line + "\n", encoding="utf-8")


@pytest.fixture(scope="module")
def reader(finished: Project, repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Reader:
    """Set up the small finished project as a reader's folder."""
    folder = tmp_path_factory.mktemp("reader")
    project = finished.copy(folder / "project")
    # Merge the small overlay into config.yaml, because the documented commands do not pass it.
    configuration = yaml.safe_load((project.folder / "workflow/presets/datasets.yaml").read_text(encoding="utf-8"))
    documents.merge(configuration, yaml.safe_load((project.folder / "config.yaml").read_text(encoding="utf-8")))
    small = yaml.safe_load((project.folder / "small.yaml").read_text(encoding="utf-8"))
    documents.merge(configuration, small)
    # Planning a few hundred shards takes seconds and tests nothing more.
    for dataset in configuration["datasets"].values():
        if "subset_of" not in dataset:
            dataset["num_shards"] = 2
    (project.folder / "config.yaml").write_text(yaml.safe_dump(configuration, sort_keys=False), encoding="utf-8")
    (project.folder / "small.yaml").unlink()
    for name in ("docs", "benchmarks", "tests"):
        (project.folder / name).symlink_to(repository / name)
    for name in ("Makefile", "pyproject.toml", "README.md"):
        shutil.copy2(repository / name, project.folder / name)
    activate = project.folder / ".venv/bin/activate"
    activate.parent.mkdir(parents=True)
    activate.touch()
    clips = videos_of(project)
    shutil.copyfile(clips[0], project.folder / "my_video.mp4")
    for number, clip in enumerate(clips[:4]):
        place = project.folder / "videos" / ("left", "right")[number % 2] / clip.name
        place.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(clip, place)
    programs = folder / "bin"
    programs.mkdir()
    reader = Reader(project, folder, programs)
    for path in DOCUMENTS:
        make_data(reader, settings(path))
    scripts = {
        "snakemake": SNAKEMAKE.format(python=forkserver.python(), cheap="|".join(f"*{word}*" for word in CHEAP)),
        "python": f'#!/bin/bash\nexec {forkserver.python()} "$@"\n',
        "make": f'#!/bin/bash\nexec {shutil.which("make")} --dry-run "$@"\n',
    }
    for name, script in scripts.items():
        (programs / name).write_text(script)
        (programs / name).chmod(0o755)
    return reader


@pytest.mark.parametrize("path", RUNNABLE, ids=lambda path: path.name)
def test_documented_commands_run_as_written(path: Path, reader: Reader) -> None:
    mine = reader.printed(yaml.safe_dump(settings(path), sort_keys=False, allow_unicode=True))
    (reader.project.folder / "my.yaml").write_text(mine, encoding="utf-8")
    runnable = [block for block in blocks(path) if block.reason is None and block.language != "yaml"]
    problems = [problem for block in runnable if (problem := reader.run(block))]
    assert not problems, "\n\n".join(problems)


def test_the_training_loop_of_the_guide_works_with_workers_that_are_not_forked(reader: Reader) -> None:
    (block,) = [block for block in blocks(documents.REPOSITORY / "docs/own-loop.md") if "NUM_WORKERS = 0" in block.text]
    script = reader.programs / "own_loop.py"
    # Workers import the script, and so run this line too.
    start_method = 'import multiprocessing; multiprocessing.set_start_method("forkserver", force=True)\n'
    script.write_text(start_method + block.text.replace("NUM_WORKERS = 0", "NUM_WORKERS = 1"), encoding="utf-8")
    subprocess.run([sys.executable, script], cwd=reader.project.folder, check=True, timeout=300)
