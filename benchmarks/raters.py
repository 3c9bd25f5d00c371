"""Check the verdicts and the intervals on real codings by several people. Run it with `calibration.py --raters`.

The CSV has the columns video, rater, label, start and end. Each video is a fully coded subject, and videos with the
same prefix (up to "_") form a study. Three things are measured:

- The verdict of each pair of people.
- How often a rater without any skill is called good or excellent. One such rater has real codings of the wrong videos.
  The other places bouts at random, with the right rate and lengths. Both are tried in studies of several sizes, on
  whole videos and on stretches of very unequal lengths.
- How many of the 90% intervals contain the first person's value when the second person's is treated as a prediction,
  for subjects that were left out of the estimate. For repeated trials, each video is cut into six.
"""

import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pandas as pd
from common import emit, log

from flowdistill.study.measures.bouts import MEASURES
from flowdistill.study.measures.ethogram import Ethogram, RaterPair, Track
from flowdistill.study.measures.rater_comparison import Comparison, Raters, compare_raters
from flowdistill.study.measures.results import StudyResults
from flowdistill.temporal.events import Span, merge_spans
from flowdistill.temporal.observation import Observation

NUM_NULL_STUDIES = 40
NUM_TRIALS = 6
MIN_SECONDS = 30
Bouts = dict[str, list[Span]]


class Study:
    """The codings of one set of videos.

    Attributes:
        seconds: The length of each video, which is taken to end with its last bout.
        bouts: The bouts of each class, by rater and video.
    """

    def __init__(self, events: pd.DataFrame) -> None:
        self.classes = sorted(events["label"].unique())
        self.raters = sorted(events["rater"].unique())
        self.seconds = events.groupby("video")["end"].max().to_dict()
        self.bouts = {
            key: {label: [] for label in self.classes} for key in itertools.product(self.raters, self.seconds)
        }
        for (rater, video, label), rows in events.groupby(["rater", "video", "label"]):
            self.bouts[rater, video][label] = merge_spans(map(Span, rows["start"], rows["end"]))

    def random_bouts(self, rater: str, seconds: float, random: np.random.Generator) -> Bouts:
        """Place a rater's bouts of all videos at random times, at that rater's overall rate."""
        bouts = {}
        for label in self.classes:
            lengths = [end - start for video in self.seconds for start, end in self.bouts[rater, video][label]]
            count = random.poisson(len(lengths) * seconds / sum(self.seconds.values()))
            starts = random.uniform(0, seconds, count)
            bouts[label] = merge_spans(map(Span, starts, starts + random.choice(lengths or [0], count)))
        return bouts


def pair(subject: str, trial: Span, reference: Bouts, other: Bouts) -> RaterPair:
    """Pair two codings of a trial, and treat the second as a prediction."""
    observation = Observation((f"{subject} from {trial.start}",), subject=subject)
    coded = {label: Track(coded_bouts=bouts, hand=[trial]).within([trial]) for label, bouts in reference.items()}
    rated = {label: Track(predicted_bouts=bouts, predicted=[trial]).within([trial]) for label, bouts in other.items()}
    return RaterPair(Ethogram(observation, trial, coded), Ethogram(observation, trial, rated))


def compare(pairs: Sequence[RaterPair], study: Study) -> Comparison:
    return compare_raters(Raters("first", "second", pairs, "predicted"), study.classes)


def trials(seconds: float, design: str, random: np.random.Generator) -> list[Span]:
    """Return the trials of one video: all of it, a stretch of log-uniform length, or several consecutive parts."""
    if design == "unequal":
        return [Span(0, round(MIN_SECONDS * (seconds / MIN_SECONDS) ** random.random(), 2))]
    edges = np.linspace(0, seconds, 1 + (NUM_TRIALS if design == "repeated" else 1)).round(2).tolist()
    return list(itertools.starmap(Span, itertools.pairwise(edges)))


def real_pairs(study: Study, raters: Sequence[str], design: str, random: np.random.Generator) -> list[RaterPair]:
    pairs = []
    for video, seconds in study.seconds.items():
        codings = [study.bouts[rater, video] for rater in raters]
        pairs += [pair(video, trial, *codings) for trial in trials(seconds, design, random)]
    return pairs


def second_coders(study: Study, random: np.random.Generator) -> Iterator[dict]:
    """Yield the verdict of each class and measure for each pair of people."""
    for raters in itertools.combinations(study.raters, 2):
        for one in compare(real_pairs(study, raters, "whole", random), study).agreements:
            yield {
                "label": one.label,
                "measure": one.measure,
                "raters": "".join(raters),
                "icc": one.icc,
                "verdict": one.verdict,
            }


def unskilled_raters(study: Study, random: np.random.Generator) -> Iterator[dict]:
    """Yield the verdict of each class and measure for raters who know nothing about the individual videos."""
    sizes = sorted({6, 10, len(study.seconds)})
    for kind, design, size in itertools.product(("shuffled", "random"), ("whole", "unequal"), sizes):
        for _ in range(NUM_NULL_STUDIES):
            first, second = random.choice(study.raters, 2, replace=False)
            videos = random.choice(list(study.seconds), size, replace=False)
            pairs = []
            for video, wrong_video in zip(videos, random.permutation(videos), strict=True):
                [trial] = trials(study.seconds[video], design, random)
                other = study.bouts[second, wrong_video]
                if kind == "random":
                    other = study.random_bouts(second, trial.end, random)
                pairs.append(pair(video, trial, study.bouts[first, video], other))
            for one in compare(pairs, study).agreements:
                is_good = one.verdict in ("good", "excellent")
                yield {"rater": kind, "design": design, "subjects": size, "label": one.label, "good": is_good}


def left_out_subjects(study: Study, random: np.random.Generator) -> Iterator[dict]:
    """Yield whether each interval covers the truth, for subjects outside the half, or the six, that were compared."""
    for raters, design in itertools.product(itertools.permutations(study.raters, 2), ("whole", "unequal", "repeated")):
        for _ in range(3):
            pairs = real_pairs(study, raters, design, random)
            size = 6 if design == "repeated" else max(6, len(study.seconds) // 2)
            compared = set(random.choice(list(study.seconds), size, replace=False))
            comparison = compare([one for one in pairs if one.reference.subject in compared], study)
            truth, rated = zip(*(one for one in pairs if one.reference.subject not in compared), strict=True)

            for by_subject in (False, True) if design == "repeated" else (False,):
                table = StudyResults(rated, [comparison]).table(by_subject=by_subject)
                expected = StudyResults(truth).table(by_subject=by_subject)
                for measure, column in MEASURES.items():
                    low, high = table[f"{measure}_low"], table[f"{measure}_high"]
                    for is_covered in expected[column].astype(float).between(low, high)[low.notna()]:
                        name = f"{design}, pooled" if by_subject else design
                        yield {"design": name, "measure": measure, "covered": is_covered}


def calibrate_raters(path: Path) -> None:
    """Run the three checks on every study in a CSV, and report them."""
    events = pd.read_csv(path)
    studies = [Study(rows) for _, rows in events.groupby(events["video"].str.partition("_")[0])]
    random = np.random.default_rng(0)
    coders, unskilled, coverage = (
        pd.DataFrame(row for study in studies for row in check(study, random))
        for check in (second_coders, unskilled_raters, left_out_subjects)
    )

    log(coders.round(2).to_string())
    for by in (["rater", "design", "subjects"], ["label"]):
        log(unskilled.groupby(by)["good"].agg(["size", "sum", "mean"]).round(3).to_string())
    log(coverage.groupby(["design", "measure"])["covered"].agg(["size", "mean"]).round(3).to_string())
    good = round(100 * unskilled["good"].mean(), 1)
    emit("unskilled_raters", good, "% called good", 5, higher_is_better=False, conditions={"verdicts": len(unskilled)})
    covered = round(100 * coverage["covered"].mean(), 1)
    emit("rater_coverage", covered, "% coverage", 90, conditions={"intervals": len(coverage)})
