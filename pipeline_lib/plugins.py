"""Register models, objectives, distances and dataset formats from outside the package (docs/plugins.md)."""

import dataclasses
import fnmatch
import importlib
import inspect
import operator
import os
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial, reduce
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path
from types import GenericAlias, SimpleNamespace, UnionType
from typing import Any, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints

from pydantic import ConfigDict, PydanticUserError, create_model
from pydantic_core import PydanticSerializationError, SchemaError, to_jsonable_python

from pipeline_lib.artifacts.fingerprint import PLUGIN_PREFIX
from pipeline_lib.artifacts.plugin_edits import RESTART, check_unedited, record_import
from pipeline_lib.artifacts.plugin_files import frozen_path, module_name, source_files, use_frozen_plugins
from pipeline_lib.config.base import Section
from pipeline_lib.config.model_options import PluginOptions
from pipeline_lib.config.model_registry import NETWORKS, ModelEntry
from pipeline_lib.config.objectives import BUILTIN_DISTANCES, BUILTIN_OBJECTIVES
from pipeline_lib.config.registry import FORMATS, PLUGINS, SOURCES, Format, Plugin
from pipeline_lib.models.pretrained.sources import SOURCES as PRETRAINED
from pipeline_lib.utils.caches import SNAPSHOT
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True

Function = TypeVar("Function", bound=Callable[..., Any])
Options = TypeVar("Options", bound=Section)

# An option may accept more than YAML can express, as in `activation: str | nn.Module`.
_ANY_TYPE = ConfigDict(arbitrary_types_allowed=True)


class Video(NamedTuple):
    """One video of a dataset, as a :func:`register_dataset` reader yields it.

    Attributes:
        path: The file, relative to one of the dataset's ``videos`` folders.
        labels: Class names.
        subset: ``train``, ``validation`` or ``unlabeled``. Videos without one are split by ``validation_fraction``.
        id: A unique ID. Defaults to ``path`` without its suffix.
        group: Videos of one group, such as a recording session, are never split between train and validation.
    """

    path: str | Path
    labels: Sequence[str] = ()
    subset: str = ""
    id: str = ""
    group: str = ""


def register_model(name: str, *, layers: Sequence[str], head: str | None = None) -> Callable[[Function], Function]:
    """Register an ``nn.Module`` class, or a function that returns a module, as ``model.name``.

    It is called with ``num_classes``, ``in_channels`` and, if it has that argument, the recipe's ``dropout``. Its other
    arguments need defaults and become ``model.options``. The module maps float32 clips (B, in_channels, T, H, W) in
    [-1, 1] to logits (B, num_classes).

    Args:
        name: The model's name in configs and weights files.
        layers: Submodules that output features (B, C, T, H, W), in execution order. Distillation can use any of them;
            Grad-CAM and retrieval use the last.
        head: The final submodule, which maps pooled features (B, C) to logits. Needed to replace the classifier: for
            fine-tuning on other classes, linear probing, self-supervised pretraining and detection.

    Examples:
        >>> from torchvision.models.video import r3d_18
        >>> from flowdistill import register_model
        >>> @register_model("my_r3d", layers=["layer3", "layer4"], head="fc")  # doctest: +SKIP
        ... def my_r3d(num_classes: int, in_channels: int, zero_init_residual: bool = True):
        ...     return r3d_18(num_classes=num_classes, zero_init_residual=zero_init_residual)
    """
    module = calling_module()

    def register(function: Function) -> Function:
        if isinstance(layers, str) or not layers:
            raise UserError(f"model `{name}`: layers must be a list with at least one submodule name.")
        options = _options(name, function, PluginOptions, ("num_classes", "in_channels"))
        for key, field in options.model_fields.items():
            if field.is_required():
                raise UserError(f"model `{name}`: the argument `{key}` needs a default.")
        options.endpoints = tuple(layers)
        options.head_name = head
        options.takes_dropout = "dropout" in _parameters(function)
        add_plugin("model", name, NETWORKS, Plugin(module, function, options))
        NETWORKS[name] = ModelEntry(module, options, {})
        return function

    return register


def register_objective(
    name: str, *, modalities: Sequence[str] = (), teacher: bool = False, teacher_logits: bool = True
) -> Callable[[Function], Function]:
    """Register a loss function as ``objective.name``. The trained model is evaluated as a classifier.

    It is called with ``batch``, ``student`` and, if ``teacher`` is true, ``teacher``. Its other arguments become keys
    of ``objective``. ``batch`` holds int64 ``labels`` (B,) and float32 clips (B, C, T, H, W) under ``rgb`` and
    ``flow``. ``student(batch, *layers)`` runs the model on its modality and returns ``logits`` and these layers by
    name; ``teacher`` does the same without gradients. The function returns a scalar loss, or a dict of scalars of which
    ``total`` is minimized and the others are logged.

    Args:
        name: The objective's name in configs.
        modalities: Clips that the loss reads itself, in addition to the inputs of student and teacher.
        teacher: Whether the experiment needs a ``teacher``.
        teacher_logits: Whether ``teacher`` returns ``logits``, for which it must predict all of the student's classes.
            Pass False to distill only the features of a teacher that has other classes, or none.

    Examples:
        >>> import torch.nn.functional as F
        >>> from flowdistill import register_objective
        >>> @register_objective("focal")  # doctest: +SKIP
        ... def focal(batch, student, gamma: float = 2.0):
        ...     loss = F.cross_entropy(student(batch)["logits"], batch["labels"], reduction="none")
        ...     return ((1 - (-loss).exp()) ** gamma * loss).mean()
    """
    module = calling_module()

    def register(function: Function) -> Function:
        if not set(modalities) <= {"rgb", "flow"}:
            raise UserError(f"objective `{name}`: modalities must be a list of rgb and flow, not {modalities!r}.")
        inputs = ("batch", "student", "teacher") if teacher else ("batch", "student")
        options = _options(name, function, Section, inputs)
        plugin = Plugin(module, function, options, tuple(modalities), teacher, teacher and teacher_logits)
        add_plugin("objective", name, BUILTIN_OBJECTIVES, plugin)
        return function

    return register


def register_distance(name: str) -> Callable[[Function], Function]:
    """Register a distillation loss as ``objective.distance``.

    It maps float32 student and teacher outputs of equal shape, (B, C) or (B, C, T, H, W), to a scalar.

    Examples:
        >>> from flowdistill import register_distance
        >>> @register_distance("l1")  # doctest: +SKIP
        ... def l1(student, teacher):
        ...     return (student - teacher).abs().mean()
    """
    module = calling_module()

    def register(function: Function) -> Function:
        add_plugin("distance", name, BUILTIN_DISTANCES, Plugin(module, function))
        return function

    return register


def register_dataset(name: str, *, annotations: Sequence[str] = ()) -> Callable[[Function], Function]:
    """Register an annotation reader as a dataset's ``format``. It gets the dataset's config and yields :class:`Video`.

    Args:
        name: The format's name in configs.
        annotations: Required keys of the dataset's ``annotations``. Only edits to files named there are noticed.

    Examples:
        >>> from flowdistill import Video, register_dataset
        >>> @register_dataset("pairs", annotations=["list"])  # doctest: +SKIP
        ... def read_pairs(config):
        ...     for path, label in map(str.split, open(config.annotations["list"])):
        ...         yield Video(path, [label])
    """
    module = calling_module()

    def register(function: Function) -> Function:
        add_plugin("dataset", name, FORMATS, Plugin(module, function))
        required = dict.fromkeys(annotations, f"a file that the format `{name}` reads")
        FORMATS[name] = Format("pipeline_lib.datasets.custom:read_plugin", required, is_custom=True)
        return function

    return register


def calling_module() -> str:
    """Return the module that called a ``register_*`` function, in the form that ``code_identity`` expects."""
    return f"{PLUGIN_PREFIX}{sys._getframe(2).f_globals['__name__']}"


def add_plugin(kind: str, name: str, taken: Iterable[str], plugin: Plugin) -> None:
    """Add a plug-in to the registry. Raise ``UserError`` if its name is ``taken`` or belongs to another plug-in."""
    previous = PLUGINS[kind].get(name)
    # A module may register a name again, as when a notebook cell is rerun.
    is_repeated = previous is not None and previous.module == plugin.module
    if (previous or name in taken) and not is_repeated:
        restart = f" {RESTART} if it replaces an earlier plug-in." if previous else ""
        raise UserError(f"the {kind} `{name}` is already registered. Choose another name.{restart}")
    record_import(plugin.module.removeprefix(PLUGIN_PREFIX))
    PLUGINS[kind][name] = plugin


def _options(name: str, function: Callable[..., Any], base: type[Options], inputs: Sequence[str]) -> type[Options]:
    """Build a config class from the arguments of ``function`` that are not ``inputs`` and that YAML can express."""
    parameters = _parameters(function)
    for key in inputs:
        if key not in parameters:
            raise UserError(f"`{name}` must take the arguments {', '.join(inputs)}; `{key}` is missing.")

    fields: dict[str, Any] = {}
    for key, parameter in parameters.items():
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if key in inputs or key in base.model_fields or is_variadic:
            continue

        default = _default(function, parameter)
        option_type = _option_type(name, function, parameter)
        is_reserved = key.startswith("_") or key == "model_config" or key in base.__class_vars__
        if not is_reserved and _yaml_can_express(option_type, default):
            fields[key] = (option_type | None if default is None else option_type, default)
        elif default is ...:
            reason = "its name is reserved" if is_reserved else "YAML cannot express its type"
            raise UserError(f"`{name}`: the argument `{key}` cannot be an option, because {reason}. Give it a default.")
    return create_model(name, __base__=base, __cls_kwargs__=dict(_ANY_TYPE), **fields)


def _parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function or class, even if their annotations use names that are not defined."""
    if sys.version_info >= (3, 14):
        import annotationlib

        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF).parameters
    return inspect.signature(function).parameters


def _default(function: Callable[..., Any], parameter: inspect.Parameter) -> Any:
    """Return the default of a parameter, or ``...`` if it has none."""
    # The signature of a dataclass has only a placeholder for a default factory.
    for field in dataclasses.fields(function) if dataclasses.is_dataclass(function) else ():
        if field.name == parameter.name and field.default_factory is not dataclasses.MISSING:
            return field.default_factory()
    return ... if parameter.default is parameter.empty else parameter.default


def _option_type(name: str, function: Callable[..., Any], parameter: inspect.Parameter) -> Any:
    """Evaluate the annotation of one parameter. Without one, return the type of its default."""
    has_default = parameter.default is not parameter.empty
    if parameter.annotation is parameter.empty:
        return type(parameter.default) if has_default and parameter.default is not None else Any

    annotated = SimpleNamespace(__annotations__={parameter.name: parameter.annotation})
    try:
        hints = get_type_hints(annotated, _globals_of(function), include_extras=True)
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        # Typically the annotation uses a name that is only imported under `if TYPE_CHECKING`.
        if has_default:
            return Any
        raise UserError(
            f"`{name}`: the type of the argument `{parameter.name}` cannot be evaluated ({error}). Import it at run "
            "time, or give the argument a default."
        ) from None
    return _with_sequences(hints[parameter.name])


def _with_sequences(annotation: Any) -> Any:
    """Replace ``Iterable`` by ``Sequence``, because pydantic would turn the value into an iterator."""
    origin = get_origin(annotation)
    if origin in (Union, UnionType):
        return reduce(operator.or_, map(_with_sequences, get_args(annotation)))
    if Iterable in (origin, annotation):
        return GenericAlias(Sequence, get_args(annotation) or Any)
    return annotation


def _globals_of(function: Any) -> dict[str, Any]:
    """Return the global names that the annotations of a function, a class or a ``partial`` of them can use."""
    while isinstance(function, partial):
        function = function.func
    if inspect.isclass(function):
        function = function.__init__
    return getattr(inspect.unwrap(function), "__globals__", {})


def _yaml_can_express(option_type: Any, default: Any) -> bool:
    """Return whether YAML can express a default, if there is one, and values of a type other than None."""
    try:
        to_jsonable_python(None if default is ... else default)
        model = create_model("Option", __config__=_ANY_TYPE, value=(option_type, ...))
        schema = model.model_json_schema()["properties"]["value"]
    except (PydanticSerializationError, PydanticUserError, SchemaError):
        return False
    return bool(schema.get("type") != "null" and schema.get("anyOf") != [])


@cache
def _installed() -> list[str]:
    return sorted(entry.module for entry in entry_points(group="flowdistill.plugins"))


def load_plugins(sources: Iterable[str | Path] = (), *, installed: bool = True, allow_edits: bool = False) -> None:
    """Import plug-ins, each once.

    Args:
        sources: Paths of ``.py`` files, or names of importable modules.
        installed: Also import the entry points of the group ``flowdistill.plugins``.
        allow_edits: Keep using a plug-in that has been edited since this process imported it.

    Raises:
        UserError: If a plug-in is missing, fails to import, or has been edited.
    """
    if installed:
        sources = [*_installed(), *sources]
    for source in map(str, sources):
        earlier_modules = _registering_modules()
        try:
            _import(source)
        except Exception as error:
            frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "<module>"]
            location = f"{frames[-1].filename}:{frames[-1].lineno}" if frames else source
            reason = error if isinstance(error, UserError) else f"{type(error).__name__}: {error}"
            raise UserError(f"cannot load the plug-in {location}: {reason}") from error

        record_import(_main_module(source))
        if not allow_edits:
            check_unedited(_main_module(source))
        # The user may have imported this plug-in, or an unrelated one, before the call.
        for module in sorted(_registering_modules() - SOURCES.keys()):
            if module not in earlier_modules or module in modules_of(source):
                SOURCES[module] = source


def modules_of(source: str) -> set[str]:
    """Return the modules of a loaded plug-in, including its local imports, in the form of ``Plugin.module``."""
    main = _main_module(source)
    # A namespace package has no file.
    files = source_files(main) if sys.modules[main].__file__ else {}
    return {PLUGIN_PREFIX + module_name(file) for file in files}


def _main_module(source: str) -> str:
    return Path(source).stem if source.endswith(".py") else source


def _registering_modules() -> set[str]:
    return {plugin.module for plugins in PLUGINS.values() for plugin in plugins.values()}


def list_models(pattern: str = "*", *, pretrained: bool = False) -> list[str]:
    """List the names that :func:`flowdistill.create_model` and ``model.name`` accept, sorted.

    Args:
        pattern: A shell-style wildcard filter.
        pretrained: List only models with downloadable pretrained weights.

    Examples:
        >>> from flowdistill import list_models
        >>> list_models("r2plus1d*")
        ['r2plus1d_18', 'r2plus1d_34']
        >>> list_models("*s3d*", pretrained=True)
        ['torchvision/s3d']
    """
    load_plugins()
    return sorted(name for name in fnmatch.filter(NETWORKS, pattern) if not pretrained or name in PRETRAINED)


def _import(source: str) -> None:
    path = Path(source).expanduser().absolute()
    # A job imports the copy that was made when its invocation started.
    if SNAPSHOT in os.environ:
        use_frozen_plugins(os.environ[SNAPSHOT])
        frozen = frozen_path(path, os.environ[SNAPSHOT])
        path = frozen if frozen.is_file() else path

    if not source.endswith(".py"):
        # Jobs start with PYTHONSAFEPATH, which leaves out the working folder. An installed module does not need it.
        if sys.flags.safe_path and "" not in sys.path and find_spec(source.partition(".")[0]) is None:
            sys.path.append("")
        importlib.import_module(source)
        return
    if not path.is_file():
        raise UserError(f"{path} does not exist.")
    # A regular import lets the file import its neighbors, and lets worker processes unpickle its classes.
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))
    importlib.invalidate_caches()
    module = importlib.import_module(path.stem)
    if Path(getattr(module, "__file__", None) or "").resolve() != path.resolve():
        is_plugin = PLUGIN_PREFIX + path.stem in _registering_modules()
        restart = f" {RESTART} if it replaces that plug-in." if is_plugin else ""
        raise UserError(f"its name is taken by {module!r}. Rename the file.{restart}")
