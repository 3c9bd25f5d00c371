"""Registries of annotation formats, evaluation tasks and loaded plug-ins.

Other code never branches on a task's name; it reads these entries. Each task has a package in ``pipeline_lib/tasks``.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from pipeline_lib.config.base import Section

CHANNELS = {"rgb": 3, "flow": 2}
"""Number of input channels per modality."""

LABELED = "labeled"
"""Annotated with boxes."""
EMPTY = "empty"
"""Annotated as having no boxes, so every detection is a false positive."""
EXCLUDED = "excluded"
"""Excluded from evaluation."""
UNNAMED = "unnamed"
"""Within AVA's annotated range but absent from its CSV. Published evaluators differ on whether it counts."""
KEYFRAME_STATUSES = (LABELED, EMPTY, EXCLUDED, UNNAMED)


class Format(NamedTuple):
    """An annotation format."""

    importer: str | None
    """``module:function`` of the importer (``Dataset → Listing``). None for synthetic datasets."""
    lists: dict[str, str] = {}
    """Required annotation keys, with a description of each."""
    any_list: dict[str, str] = {}
    """Annotation key to ask for when none is configured, with its description."""
    optional_lists: tuple[str, ...] | None = None
    """The annotation keys that the importer reads besides ``lists``, or None if it reads any key."""
    often_pretrimmed: bool = False
    """Whether videos are commonly stored already trimmed to the annotated segment."""
    has_boxes: bool = False
    """Whether the format has keyframes with boxes (action detection)."""
    has_video_labels: bool = True
    """Whether whole videos have classes, as classification needs."""
    folders_of_frames: bool = False
    """Whether each video is a directory of images instead of a file."""
    seconds_per_video: float = 10.0
    """Average video duration, used for cost estimates."""
    fps: float | None = None
    """Documented frame rate of the image directories, if any. A dataset's ``fps`` overrides it."""
    is_custom: bool = False
    """Whether it is for the user's own videos. Published datasets have official splits and allow flips."""
    has_line_per_video: bool = False
    """Whether each line of a CSV or text file in its annotations is one video, apart from a header."""
    has_columns: bool = False
    """Whether it takes the keys ``columns`` and ``classes``."""

    @property
    def module(self) -> str:
        """Module of the importer."""
        assert self.importer is not None, "synthetic datasets are read as the table that `generate` wrote"
        return self.importer.partition(":")[0]


_KINETICS = "the official CSV (label,youtube_id,time_start,time_end,split[,is_cc]) or the crawler's JSON"

FORMATS: dict[str, Format] = {
    "synthetic": Format(None, is_custom=True),
    "kinetics": Format(
        "pipeline_lib.datasets.official:read_kinetics",
        {"validation": _KINETICS},
        any_list={"train": _KINETICS},
        has_line_per_video=True,
    ),
    "ucf101": Format(
        "pipeline_lib.datasets.official:read_ucf101",
        {"splits": "the folder with classInd.txt, trainlist01.txt … testlist03.txt"},
        optional_lists=(),
        seconds_per_video=7.0,
    ),
    "hmdb51": Format(
        "pipeline_lib.datasets.official:read_hmdb51",
        {"splits": "the folder with the {class}_test_split{1,2,3}.txt files"},
        optional_lists=(),
        seconds_per_video=3.0,
    ),
    "folder": Format("pipeline_lib.datasets.custom:read_folder", is_custom=True),
    "table": Format(
        "pipeline_lib.datasets.custom:read_table",
        any_list={"train": "a CSV with path,label[,subset]"},
        is_custom=True,
        has_columns=True,
    ),
    "something_v1": Format(
        "pipeline_lib.datasets.official:read_something_v1",
        {"train": "something-something-v1-train.csv", "validation": "something-something-v1-validation.csv"},
        optional_lists=("labels", "unlabeled"),
        folders_of_frames=True,
        seconds_per_video=4.0,
        fps=12.0,
    ),
    "rawframes": Format("pipeline_lib.datasets.custom:read_rawframes", folders_of_frames=True, is_custom=True),
    "something_v2": Format(
        "pipeline_lib.datasets.official:read_something_v2",
        {"train": "something-something-v2-train.json", "validation": "something-something-v2-validation.json"},
        optional_lists=("labels", "unlabeled"),
        seconds_per_video=4.0,
    ),
    "ava": Format(
        "pipeline_lib.tasks.detection.box_tables:read_ava",
        {
            "train": "ava_train_v2.1.csv or ava_train_v2.2.csv",
            "validation": "ava_val_v2.1.csv or ava_val_v2.2.csv",
            "actions": "ava_action_list_v2.1_for_activitynet_2018.pbtxt or its v2.2",
        },
        optional_lists=("excluded_train", "excluded_validation"),
        often_pretrimmed=True,
        has_video_labels=False,
        has_boxes=True,
        seconds_per_video=901.0,
    ),
    "boxes": Format(
        "pipeline_lib.tasks.detection.box_tables:read_boxes_table",
        any_list={"train": "a CSV with path,time,x1,y1,x2,y2,label[,person][,subset]"},
        is_custom=True,
        has_video_labels=False,
        has_boxes=True,
    ),
    "jhmdb": Format(
        "pipeline_lib.tasks.detection.box_files:read_tubes",
        {"boxes": "JHMDB-GT.pkl, the ground-truth tubes"},
        optional_lists=(),
        has_boxes=True,
        seconds_per_video=1.1,
    ),
    "ucf101_24": Format(
        "pipeline_lib.tasks.detection.box_files:read_tubes",
        {"boxes": "UCF101v2-GT.pkl, the ground-truth tubes"},
        optional_lists=(),
        has_boxes=True,
        seconds_per_video=7.0,
    ),
    "sports1m": Format(
        "pipeline_lib.datasets.official:read_sports1m",
        {
            "train": "train_partition.txt (url label,label,…)",
            "validation": "test_partition.txt (url label,label,…)",
        },
        optional_lists=("labels",),
        seconds_per_video=336.0,
        has_line_per_video=True,
    ),
}


class TaskEntry(NamedTuple):
    """Registry entry of an evaluation task."""

    compares_with: tuple[str, ...] = ()
    """Modalities loaded as ground truth, in addition to the model's input."""
    averages: bool = True
    """Whether the saved predictions can be averaged by an ensemble."""
    needs_keyframes: bool = False
    """Whether the task requires a dataset with keyframes and boxes."""
    exports: tuple[str, ...] = ()
    """The values that a protocol's ``export`` can have."""
    has_logits: bool = False
    """Whether the model outputs one logit per class for a whole clip."""


TASKS: dict[str, TaskEntry] = {
    "classification": TaskEntry(exports=("csv", "something"), has_logits=True),
    "multi_label": TaskEntry(exports=("csv",), has_logits=True),
    "detection": TaskEntry(needs_keyframes=True, exports=("csv",)),
    "flow": TaskEntry(compares_with=("flow",), averages=False),
}


def task_package(task: str) -> str:
    """Return the name of the package that implements a task."""
    return "pipeline_lib.tasks." + {"flow": "flow_probe"}.get(task, task)


def streams(modality: str) -> tuple[str, ...]:
    """Split a modality such as ``rgb+flow`` into its streams."""
    return tuple(modality.split("+"))


def eval_modalities(task: str, modality: str) -> tuple[str, ...]:
    """Return the modalities to load for evaluation: the model's input ``modality`` and the task's ground truth."""
    return tuple(dict.fromkeys((*streams(modality), *TASKS[task].compares_with)))


class Plugin(NamedTuple):
    """A registered function. ``module`` stands for its code in ``code_identity``. Later fields describe objectives."""

    module: str
    function: Callable[..., Any]
    options: type[Section] = Section
    modalities: tuple[str, ...] = ()
    needs_teacher: bool = False
    distills_logits: bool = False


PLUGINS: dict[str, dict[str, Plugin]] = {"model": {}, "objective": {}, "distance": {}, "dataset": {}, "encoder": {}}
SOURCES: dict[str, str] = {}
"""The file or module that was loaded to import each ``Plugin.module``."""


def plugin_modules(kind: str, name: str) -> list[str]:
    """Return the module that registered ``name``, or nothing if it is built in."""
    return [PLUGINS[kind][name].module] if name in PLUGINS[kind] else []


def plugin_sources(*modules: str) -> tuple[str, ...]:
    """Return the files or module names from which another process can load the plug-ins among ``modules``."""
    return tuple(dict.fromkeys(SOURCES[module] for module in modules if module in SOURCES))
