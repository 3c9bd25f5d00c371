"""Test plug-ins: registration, validation, code fingerprints and weights files."""

import shutil
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from packed_set import PackedSet, tiny_training

from flowdistill import create_model, list_models, load_model
from pipeline_lib import plugins
from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.model_registry import NETWORKS
from pipeline_lib.config.registry import FORMATS, PLUGINS, SOURCES
from pipeline_lib.config.training import merged
from pipeline_lib.datasets.annotation_files import read_listing
from pipeline_lib.models.initialize import initialize
from pipeline_lib.models.io import save_weights
from pipeline_lib.objectives.base import TrainModule
from pipeline_lib.orchestration.jobs import Jobs
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.training.train import build_objective
from pipeline_lib.utils.errors import UserError

Example = Callable[..., Plan]
ECHO = """
from flowdistill import register_objective

@register_objective("echo")
def echo(batch, student):
    return batch["result"]
"""
DISTANCE = """
from flowdistill import register_distance
from lab_helpers import SCALE

@register_distance("l1")
def l1(student, teacher):
    '''Docstring.'''
    return SCALE * (student - teacher).abs().mean()
"""


def unload() -> None:
    for name in PLUGINS["model"]:
        del NETWORKS[name]
    for name in PLUGINS["dataset"]:
        del FORMATS[name]
    for registry in (*PLUGINS.values(), SOURCES):
        registry.clear()
    for name in [name for name in sys.modules if name.startswith(("my_lab", "lab_"))]:
        del sys.modules[name]
    plugins._installed.cache_clear()


@pytest.fixture(autouse=True)
def folder(repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(sys, "path", list(sys.path))
    shutil.copy(repository / "examples" / "plugin" / "my_lab.py", tmp_path)
    yield tmp_path
    unload()


@pytest.fixture
def example(repository: Path, folder: Path, planned: Example) -> Example:
    config = yaml.safe_load((repository / "examples" / "plugin" / "my_lab.yaml").read_text())
    config |= {"plugins": [str(folder / "my_lab.py")], "output": str(folder / "output")}
    return lambda **changes: planned(merged(config, changes))


def replace_text(path: Path, old: str, new: str) -> None:
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def test_a_model_has_options_layers_and_a_replaceable_head(folder: Path) -> None:
    plugins.load_plugins([folder / "my_lab.py"])
    assert list_models("tiny*") == ["tiny_net"]
    model = create_model("tiny_net", num_classes=5, in_channels=2, width=4)
    features = model.forward_features(torch.zeros(2, 2, 4, 16, 16), ["stem", "logits"])
    assert {name: x.shape for name, x in features.items()} == {"stem": (2, 4, 4, 8, 8), "logits": (2, 5)}
    save_weights(folder / "weights.safetensors", model.state_dict(), {})
    other = create_model("tiny_net", num_classes=7, in_channels=2, width=4)
    assert initialize(other, folder / "weights.safetensors") == ["head.bias", "head.weight"]


@pytest.mark.parametrize("name", ["tiny_attention", "tiny_cosine"])
def test_losses_reach_every_parameter_of_the_student(example: Example, name: str) -> None:
    spec = example().replicate(name).training
    assert TrainingSpec.model_validate_json(spec.model_dump_json()).identity == spec.identity
    objective = build_objective(spec)
    assert objective.modalities == ("rgb", "flow")
    student = objective.attach(create_model("tiny_net", num_classes=4, width=8))
    teacher = TrainModule(create_model("tiny_net", num_classes=4, in_channels=2, width=8)).requires_grad_(False)
    batch = {"rgb": torch.rand(2, 3, 4, 24, 24), "flow": torch.rand(2, 2, 4, 24, 24), "labels": torch.tensor([0, 3])}
    objective.losses(student, batch, teacher)["total"].backward()
    assert all(parameter.grad is not None for parameter in student.parameters())


def test_an_objective_must_return_scalars_and_only_the_total_keeps_its_gradient(folder: Path) -> None:
    (folder / "lab_echo.py").write_text(ECHO)
    plugins.load_plugins([folder / "lab_echo.py"])
    objective = build_objective(tiny_training(PackedSet(folder, "squares", 1), objective={"name": "echo"}))
    loss = torch.tensor(2.5, requires_grad=True)

    assert objective.losses(None, {"result": loss}) == {"total": loss}
    losses = objective.losses(None, {"result": dict.fromkeys(["action", "total", "variance"], loss)})
    assert [name for name, value in losses.items() if value.requires_grad] == ["total"]
    for result in (2.5, loss[None], {"action": loss}, {"total": loss, "action": loss[None]}):
        with pytest.raises(UserError, match="echo"):
            objective.losses(None, {"result": result})


def test_an_objectives_options_are_part_of_the_training_spec(example: Example) -> None:
    plans = example(), example(experiments={"tiny_attention": {"objective": {"weight": 3}}})
    first, second = (plan.replicate("tiny_attention").training for plan in plans)
    assert first.identity != second.identity
    assert build_objective(second).options == {"layer": "stage1", "weight": 3.0}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"model": {"options": {"widht": 4}}}, "model.options.widht"),
        ({"model": {"options": {"width": "wide"}}}, "model.options.width"),
        ({"model": {"options": {"width": -1}}}, "model"),
        ({"objective": {"wieght": 1}}, "objective.wieght"),
        ({"objective": {"name": "attention"}}, "objective.name"),
        ({"objective": {"name": "distillation", "distance": "cosin"}}, "objective.distance"),
        ({"features": ["stage9"]}, "features"),
        ({"overrides": {"mixup": {"mixup_alpha": 0.2}}}, "overrides.mixup"),
        ({"teacher": None}, "teacher"),
    ],
)
def test_bad_settings_name_their_key(example: Example, changes: dict[str, Any], key: str) -> None:
    with pytest.raises(UserError, match=rf"experiments\.tiny_attention\.{key}:"):
        example(experiments={"tiny_attention": changes})


@pytest.mark.parametrize(
    ("old", "new", "culprit"),
    [
        ('"tiny_net"', '"i3d"', "i3d"),
        ('["stem", "stage1"]', '["stme", "stage1"]', "stme"),
        ("width: int = 16", "width: int", "width"),
        ("dropout: float = 0.0", "drop: float = 0.0", "`dropout`"),
        ("import json", "import no_such_module", r"my_lab\.py:3"),
        ("import json", "import", r"my_lab\.py"),
    ],
)
def test_a_bad_plugin_is_refused(example: Example, folder: Path, old: str, new: str, culprit: str) -> None:
    replace_text(folder / "my_lab.py", old, new)
    with pytest.raises(UserError, match=culprit):
        example()


HINTS = """
{future}
import typing
from typing import TYPE_CHECKING, Callable, Literal

import torch
from torch import nn

from flowdistill import register_model, register_objective

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor


class Factory(typing.Protocol):
    def __call__(self) -> nn.Module: ...


@register_objective("hinted")
def hinted(batch: {tensors}, student, {argument}) -> {tensors}:
    pass


@register_model("hinted", layers=["stem"])
class Hinted(nn.Module):
    def __init__(self, num_classes: {tensors}, in_channels: int, {argument}) -> None:
        pass
"""
ANNOTATIONS = [
    pytest.param({"future": "from __future__ import annotations", "tensors": "dict[str, Tensor]"}, id="future"),
    pytest.param({"future": "", "tensors": "dict[str, 'Tensor']"}, id="quoted"),
]
if sys.version_info >= (3, 14):
    ANNOTATIONS.append(pytest.param({"future": "", "tensors": "dict[str, Tensor]"}, id="deferred"))


@pytest.mark.parametrize("style", ANNOTATIONS)
@pytest.mark.parametrize(
    ("argument", "accepted", "refused"),
    [
        ("x: float = 1", 0.5, "half"),
        ("x: Literal['a', 'b'] = 'a'", "b", "c"),
        ("x: typing.Optional['int'] = None", 2, "two"),
        ("x: int = None", 2, "two"),
        ("x: str | nn.Module = 'relu'", "gelu", 3),
        ("x: typing.Iterable[int] | None = (1, 2)", (3,), 3),
        # A hint that cannot be evaluated refuses nothing.
        ("x: 'Tensor | Sequence[int] | float' = 1", 0.5, None),
    ],
)
def test_only_the_type_hints_of_options_matter(folder: Path, style, argument: str, accepted, refused) -> None:
    (folder / "lab_hints.py").write_text(HINTS.format(argument=argument, **style))
    plugins.load_plugins([folder / "lab_hints.py"])
    for kind in ("objective", "model"):
        options = PLUGINS[kind]["hinted"].options
        assert options().x != options(x=accepted).x == accepted
        if refused is not None:
            with pytest.raises(ValueError, match="x"):
                options(x=refused)


@pytest.mark.parametrize("style", ANNOTATIONS)
@pytest.mark.parametrize(
    "argument",
    [
        "x: nn.Module | None = None",
        "x: torch.dtype | torch.device | None = None",
        "x: list[torch.Tensor] | None = None",
        "x: Callable[..., nn.Module] | None = None",
        "x=torch.float32",
        "x: torch.device | str = torch.device('cpu')",
        "x=object()",
        "x=nn.ReLU",
        "x: Factory | None = None",
    ],
)
def test_an_argument_that_yaml_cannot_express_is_not_an_option(folder: Path, style, argument: str) -> None:
    (folder / "lab_hints.py").write_text(HINTS.format(argument=argument, **style))
    plugins.load_plugins([folder / "lab_hints.py"])
    assert not any("x" in PLUGINS[kind]["hinted"].options.model_fields for kind in ("objective", "model"))


@pytest.mark.parametrize("style", ANNOTATIONS)
@pytest.mark.parametrize("argument", ["mask: torch.Tensor", "mask: 'Tensor'", "model_config: int"])
def test_an_unusable_argument_without_a_default_is_named(folder: Path, style, argument: str) -> None:
    (folder / "lab_hints.py").write_text(HINTS.format(argument=argument, **style))
    with pytest.raises(UserError, match=rf"lab_hints\.py:\d+.*`{argument.partition(':')[0]}`"):
        plugins.load_plugins([folder / "lab_hints.py"])


def test_the_default_factory_of_a_dataclass_gives_the_default_of_its_option() -> None:
    @plugins.register_model("lab_dataclass", layers=["stem"])
    @dataclass(eq=False)
    class Model(torch.nn.Module):
        num_classes: int
        in_channels: int
        widths: list[int] = field(default_factory=lambda: [8])
        endpoints: int = 2

    options = PLUGINS["model"]["lab_dataclass"].options
    assert options().widths == [8] and options.endpoints == ("stem",)


@pytest.mark.parametrize("value", [["missing.py"], "my_lab.py", [3]])
def test_bad_plugin_lists_name_their_key(example: Example, value: Any) -> None:
    with pytest.raises(UserError, match=r"my\.yaml: plugins:"):
        example(plugins=value)


def test_a_file_cannot_have_the_name_of_another_module(folder: Path) -> None:
    with pytest.raises(UserError, match=r"json\.py"):
        plugins.load_plugins([(folder / "my_lab.py").rename(folder / "json.py")])


def test_an_edit_changes_only_the_jobs_that_use_the_file(example: Example, folder: Path) -> None:
    (folder / "lab_distance.py").write_text(DISTANCE)
    (folder / "lab_helpers.py").write_text("SCALE = 1\n")
    files = [str(folder / "my_lab.py"), str(folder / "lab_distance.py")]
    jobs = Jobs(example(plugins=files, experiments={"tiny_cosine": {"objective": {"distance": "l1"}}}))
    names = {name: jobs.plan.replicate(name).weights for name in ("baseline_demo", "tiny_teacher", "tiny_cosine")}
    names["scores"] = jobs.plan.replicate("tiny_cosine").scores("two_clips")
    planned = {name: jobs.build(jobs.name(path))[0] for name, path in names.items()}
    assert set(planned["scores"].plugins) == set(files)

    def changed_by(file: str, old: str, new: str) -> set[str]:
        before = {name: code_identity(job.stage, job.modules) for name, job in planned.items()}
        replace_text(folder / file, old, new)
        return {name for name, job in planned.items() if code_identity(job.stage, job.modules) != before[name]}

    assert not changed_by("lab_distance.py", "Docstring", "Reworded")
    assert changed_by("lab_distance.py", "abs()", "square()") == {"tiny_cosine"}
    assert changed_by("lab_helpers.py", "1", "2") == {"tiny_cosine"}
    assert changed_by("my_lab.py", "ReLU()", "GELU()") == {"tiny_teacher", "tiny_cosine", "scores"}


def test_entry_points_are_loaded_and_their_package_is_hashed(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = folder / "site-packages" / "lab_package"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("from . import nets\nimport lab_library\n")
    (package.parent / "lab_library.py").touch()
    (package / "plugin.py").write_text(DISTANCE.replace("lab_helpers", "."))
    (package / "nets.py").touch()
    replace_text(package / "__init__.py", "import lab_library", "import lab_library\nSCALE = 1")
    sys.path.append(str(package.parent))
    monkeypatch.setattr(plugins, "entry_points", lambda group: [EntryPoint("lab", "lab_package.plugin", group)])
    plugins._installed.cache_clear()
    plugins.load_plugins()
    edits = code_identity("train", [PLUGINS["distance"]["l1"].module])["edits"]
    assert {name for name in edits if not name.startswith("pipeline_lib")} == {
        f"lab_package/{name}.py" for name in ("plugin", "__init__", "nets")
    }


def test_a_dataset_format_lists_and_splits_videos(example: Example, folder: Path) -> None:
    lines = [f'{{"file": "{i}.mp4", "direction": "up", "subset": ""}}' for i in range(5)]
    (folder / "index.jsonl").write_text("\n".join(lines))
    plan = example(datasets={"drift": {"annotations": {"index": str(folder / "index.jsonl")}, "videos": [str(folder)]}})
    videos = read_listing(plan.dataset("drift")).videos
    assert sorted(video.subsets[0] for video in videos) == ["train"] * 4 + ["validation"]
    job = Jobs(plan).build("manifests/drift/summary.json").job
    assert job.plugins == (str(folder / "my_lab.py"),)


def test_loading_weights_imports_a_plugin_only_on_request(example: Example, folder: Path) -> None:
    spec, path = example().replicate("tiny_cosine").training, folder / "weights.safetensors"
    config = InferenceConfig.from_training(spec, ["a", "b"], {"short_side": 32})
    model = create_model("tiny_net", num_classes=2, width=8)
    save_weights(path, model.state_dict(), {"config": config.model_dump(mode="json")})
    unload()
    with pytest.raises(UserError, match="--plugin"):
        load_model(path, device="cpu")
    assert "my_lab" not in sys.modules
    loaded = load_model(path, device="cpu", plugins=[folder / "my_lab.py"]).model
    torch.testing.assert_close(loaded.state_dict(), model.state_dict())
