"""Score any model on labeled videos. This module implements ``flowdistill.evaluate``.

The labels are read, checked and grouped by the code of ``fit``, and the videos are classified by that of ``predict``.
"""

import logging
import shutil
import tempfile
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pandas as pd

from flowdistill.fitting.arguments import merge_options
from flowdistill.fitting.clip_scorer import ClipScorer, Scorer, Scores
from flowdistill.fitting.labels.summary import describe_labels
from flowdistill.fitting.report import score_tile, table, wrapped
from flowdistill.fitting.result import DataWarning
from flowdistill.fitting.run_folder import RunFolder
from flowdistill.fitting.train import make_spec
from flowdistill.inference.load import load_model
from flowdistill.inference.predictor import Predictor
from flowdistill.runs.held_out import write_clips
from flowdistill.runs.spec import FitSpec
from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.journal import part_folder
from pipeline_lib.artifacts.layout import MANIFEST, Layout
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.provenance import artifact_digest
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.annotation_files import subsets_in_name
from pipeline_lib.datasets.custom import UNUSED_LISTS
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import TEST
from pipeline_lib.metrics.intervals import Interval, difference_of_videos
from pipeline_lib.report.parts import verdict_tile
from pipeline_lib.tasks.files import manifest_hash
from pipeline_lib.utils.cpu import cores
from pipeline_lib.utils.errors import UserError, counted, first_few, nearest
from pipeline_lib.utils.text import text_table

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True

REPORT = "evaluation.html"
PREDICTIONS = "evaluation.csv"
METRICS = "evaluation.json"


@dataclass(frozen=True)
class Evaluation:
    """The result of :func:`flowdistill.evaluate`. Print it for a summary.

    Attributes:
        metrics: The model's metrics as fractions, with the keys of ``FitResult.metrics``.
        interval: The 95% confidence interval of the main metric.
        per_class: The metrics of each class.
        difference: The main metric minus that of ``compare_to``, and the ends of its 95% confidence interval.
        warnings: What makes the metrics less reliable, such as videos that the model was trained on.
        rejected: The reason why each unusable video was left out, by its id.
        predictions: A row per clip, starting with the most confident mistakes, or a row per predicted event.
    """

    metrics: dict[str, float]
    interval: tuple[float, float]
    per_class: Mapping[str, Mapping[str, float]]
    difference: Interval | None
    warnings: list[str]
    rejected: dict[str, str]
    predictions: pd.DataFrame = field(repr=False, compare=False)
    _summary: str = field(repr=False)

    def __str__(self) -> str:
        return self._summary


def evaluate(
    model: str | Path | Predictor,
    labels: str | Path | Sequence[str | Path] | pd.DataFrame,
    output: str | Path | None = None,
    *,
    compare_to: str | Path | Predictor | None = None,
    videos: str | Path | None = None,
    classes: str | Sequence[str] | None = None,
    columns: Mapping[str, str] | None = None,
) -> Evaluation:
    """Score a model on labeled videos, with the metrics and confidence intervals of :func:`flowdistill.fit`.

    If the labels have a test set, or else a validation set, only that is scored. Classes are matched by name, and a
    class that the model does not know counts against it.

    Args:
        model: A name that :func:`flowdistill.load_model` takes, or its result.
        labels: The labels, in any form that :func:`flowdistill.fit` takes. For a clip classifier, the times in a table
            are those of segments.
        output: A folder for ``evaluation.html``, ``.csv`` and ``.json``. With it, an interrupted call resumes.
        compare_to: A second model to score on the same videos.
        videos: As in :func:`flowdistill.fit`.
        classes: As in :func:`flowdistill.fit`. ``["OLD=NEW", "*"]`` gives a class the name that the model knows.
        columns: As in :func:`flowdistill.fit`.

    Raises:
        UserError: If the labels cannot be read, no video is usable, or a model knows none of the classes.

    Warns:
        DataWarning: For each of the result's ``warnings``.

    Examples:
        ```python
        result = flowdistill.evaluate("run", "second_site.csv")
        print(result.metrics["top1"], result.interval, result.predictions.head())
        ```
    """
    models = [_load(one) for one in (model, compare_to) if one is not None]
    # An event model brings its own scorer.
    scorer_type, *others = (one.scorer_type or ClipScorer for one in models)
    if others and (others != [scorer_type] or len({one.members[0].config.multi_label for one in models}) > 1):
        raise UserError(f"{models[0].name} and {models[1].name} are different kinds of models, with different metrics.")

    labels, *more_labels = [labels] if isinstance(labels, str | Path | pd.DataFrame) else labels
    given = {
        "more_labels": list(map(str, more_labels)),
        "videos": videos and str(videos),
        "classes": [classes] if isinstance(classes, str) else classes,
        "columns": columns,
        # Unusable videos are reported, however many they are.
        "dataset": {"max_reject_fraction": 1.0},
    }

    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(output or temporary).resolve()
        cache = part_folder(folder / REPORT)
        with artifact_lock(cache / "evaluate", wait_seconds=0):
            options = merge_options(RunFolder(cache, cache, options=None), labels, given, (), overwrite=False)
            if (folder / PREDICTIONS).as_posix() in options.all_labels:
                raise UserError(f"{folder / PREDICTIONS} would be overwritten. Choose a different --output.")
            labeled = scorer_type.read_labels(options)
            if any(map(subsets_in_name, labeled.listing.sources.values())):
                # The user has chosen the subset to score, so the lists of the others are not needed.
                labeled.listing.notes.warnings.pop(UNUSED_LISTS, None)
            # These lines say what `fit` would train, which has no bearing on a given model.
            unused = ("Window", "Multi-label", *([] if labeled.has_held_out_set else ["Subsets"]))
            logger.info(f"{describe_labels(labeled, without=unused)}\n")

            spec = make_spec(cache, options, labeled, models[0].num_threads)
            scorers = [scorer_type(one, labeled, spec) for one in models]
            evaluation = _evaluate(scorers, spec, folder if output else None)
        shutil.rmtree(cache, ignore_errors=True)

    for problem in [*labeled.listing.notes.messages(), *evaluation.warnings]:
        warnings.warn(problem, DataWarning, stacklevel=2)
    return evaluation


def _load(model: str | Path | Predictor) -> Predictor:
    if isinstance(model, Predictor):
        return model
    predictor = load_model(model, num_threads=cores())
    predictor.name = str(model)
    return predictor


def _evaluate(scorers: Sequence[Scorer], spec: FitSpec, output: Path | None) -> Evaluation:
    """Run each model on the selected videos, and score it on those that all models could read."""
    rows = read_table(spec.manifest / MANIFEST).to_pandas().set_index("id")
    # This split has the subsets that the user gave.
    subsets = rows[f"subset_{spec.validation_split}"]
    subset = next((name for name in (TEST, "validation") if (subsets == name).any()), "train")
    rows = rows[subsets == subset]
    rows = rows.assign(group=rows["group"].where(rows["group"] != "", rows.index))
    rejected = {str(id): reason for id, reason in rows["reason"].items() if reason}

    problems = []
    for scorer in scorers:
        problems += _unknown_classes(scorer.model, rows.drop(index=list(rejected)))
    for scorer in scorers:
        rejected |= scorer.predict(list(rows.index.drop(list(rejected))))
    rows = rows.drop(index=list(rejected))
    unusable = first_few((f"{id} ({reason})" for id, reason in rejected.items()), 10)
    if rows.empty:
        raise UserError(f"No labeled video is usable. {unusable}")

    scores = [scorer.score(rows) for scorer in scorers]
    results = scores[0].results
    noun = results.noun
    scope = "" if subset == "train" else f"the {subset} set of "
    notes = [f"Evaluated on {scope}{counted(len(rows), noun)} in {counted(rows['group'].nunique(), 'group')}."]
    if results.metric == "top1" and (rows["labels"].map(len) != 1).any():
        problems.append(
            "The labels are multi-label, but the model predicts exactly one class. Any of a clip's labels counts as "
            "correct, and a clip with none of the classes counts as a mistake."
        )
    if rejected:
        problems.append(f"{counted(len(rejected), f'unusable {noun}')} had to be left out: {unusable}.")
    for scorer in scorers:
        name = scorer.model.name
        trained = _trained_on(scorer.model, rows, spec)
        if trained is None:
            notes.append(f"{name} has no record of its training videos, so they were not compared with these.")
        elif trained:
            problems.append(
                f"{name} was trained on {len(trained)} of these {noun}s, so its score is too optimistic: "
                f"{first_few(trained)}."
            )
        if scorer.flagged.num_flagged:
            problems.append(f"For {name}, {' '.join(str(scorer.flagged).removeprefix('warning: ').split())}")
    return _present(scores, notes, problems, rejected, output)


def _unknown_classes(model: Predictor, rows: pd.DataFrame) -> list[str]:
    """Return a warning if some labels are not among a model's classes. Raise ``UserError`` if none of them is."""
    counts = rows["labels"].explode().value_counts().sort_index()
    unknown = {str(name): count for name, count in counts.items() if name not in model.classes}
    if not unknown:
        return []

    names = first_few((f"{name} ({counted(count, 'video')})" for name, count in unknown.items()), 20)
    advice = "If it has another name for a class, rename the folder, or pass --classes 'OLD=NEW,*' for a table."
    if set(counts.index) <= {*unknown, BACKGROUND}:
        hint = nearest(next(iter(unknown)), model.classes)
        raise UserError(f"{model.name} knows none of the classes {names}. {advice} {hint}")
    return [f"{model.name} does not know these classes, which count as mistakes: {names}. {advice}"]


def _trained_on(model: Predictor, rows: pd.DataFrame, spec: FitSpec) -> list[str] | None:
    """List the ids of the rows that share frames with a model's training set. Return None if its record cannot tell."""
    rows = rows.assign(content=[spec.footage[id].content for id in rows.index])
    ids: set[str] = set()
    for member in model.members:
        if "training_segments" in member.metadata:
            listed = pd.DataFrame(member.metadata["training_segments"], columns=["content", "start", "end"])
            ids.update(_overlapping(rows, listed, "content"))
            continue

        # An experiment names its manifest, which is of use only if it has not changed since the training.
        training = member.metadata.get("specification")
        layout = Layout.above(member.path) if training and member.path else None
        if training is None or layout is None or not layout.summary(training["dataset"]).is_file():
            return None
        if manifest_hash(member.metadata.get("provenance", {})) != artifact_digest(layout.summary(training["dataset"])):
            return None
        listed = read_table(layout.manifest(training["dataset"])).to_pandas()
        listed = listed[(listed[f"subset_{training['split']}"] == "train") & (listed["reason"] == "")]
        for column in ("path", "content_digest"):
            ids.update(_overlapping(rows, listed, column))
    return sorted(ids)


def _overlapping(rows: pd.DataFrame, others: pd.DataFrame, column: str) -> pd.Series:
    """Return the ids of the rows that overlap in time with one of ``others`` that has the same value in ``column``."""
    others = others[[column, "start", "end"]].astype({"end": float})
    pairs = rows.reset_index().merge(others, on=column, suffixes=("", "_other"))
    # A whole video ends at NaN, so it is never apart from another part of its file.
    is_apart = (pairs["end"] <= pairs["start_other"]) | (pairs["end_other"] <= pairs["start"])
    return pairs.loc[~is_apart, "id"]


def _present(
    scores: Sequence[Scores], notes: list[str], problems: list[str], rejected: dict[str, str], output: Path | None
) -> Evaluation:
    """Summarize the scores of one model or two, and write their files if there is an ``output``."""
    first = scores[0]
    results = first.results
    tiles = [score_tile(results)]
    difference = None
    for second in scores[1:]:
        paired = difference_of_videos(first.values[None], second.values[None], resampled=first.samples, limit=1.0)
        difference = Interval(paired.mean, paired.low, paired.high)
        other = second.results.final if second.results.final != results.final else "the second model"
        verdict = "significant" if difference.is_significant else "not significant"
        sentence = (
            f"{results.final} minus {other}: {100 * difference.value:+.1f} points "
            f"(95% CI {difference.format(signed=True)}), which is {verdict}."
        )
        notes = [sentence, *notes]
        tiles.append(verdict_tile(f"Is it better than {other}?", difference.low, difference.high, sentence))
        results = replace(results, models={**results.models, other: second.results.models[second.results.final]})

    fields: dict[str, Any] = {"metrics": results.metrics, "interval": results.interval, "per_class": first.per_class}
    fields |= {"difference": difference, "warnings": problems, "rejected": rejected}
    if output is not None:
        header, rows = table(results, mark="")
        title = f"{results.final} on {counted(results.num_evaluated, results.noun)}"
        text = {"evaluation": " ".join(notes), "final": ""}
        page = first.render(
            results=results,
            title=title,
            tiles=tiles,
            commands=[],
            header=header,
            rows=rows,
            text=text,
            warnings=problems,
        )
        write_bytes(output / REPORT, page.encode("utf-8", "backslashreplace"))
        write_clips(output / PREDICTIONS, first.predictions)
        write_json(output / METRICS, fields | {"models": results.models})

    parts = [text_table(*table(results, without=results.minor_metrics, mark="")), *notes]
    summary = wrapped([*parts, *(f"Warning: {problem}" for problem in problems)])
    return Evaluation(**fields, predictions=first.predictions, _summary=summary)
