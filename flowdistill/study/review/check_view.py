"""Serve the model's open suggestions and unfamiliar spans to the Check view, without identifying any recording."""

from typing import Any

from flask import Blueprint, abort, request

from flowdistill.study.measures.checking import CONTEXT_SECONDS, checking_recall
from flowdistill.study.review.session import Session
from flowdistill.study.review.videos import ReviewVideo
from flowdistill.temporal.events import Span, overlapping, scored_spans, subtract_spans, total_seconds
from pipeline_lib.artifacts.checksums import digest


def _describe(session: Session, video: ReviewVideo) -> dict[str, Any]:
    """Describe a recording in the format of ``UncheckedRecording`` in ``static/types.d.ts``."""
    recording = session.recordings.edited(video)
    labels = session.recordings.suggested_classes(video)
    unscored = {label: subtract_spans([recording.span], scored_spans(recording, label)) for label in labels}

    suggestions = []
    for label, start, end, _ in session.recordings.open_suggestions(video):
        # A correction must not reach into time that somebody has coded.
        limits, *_ = overlapping(unscored[label], Span(start, end)) or [Span(start, end)]
        # The order looks random, but stays the same, so that a later session continues where this one stopped.
        order = digest([video.handle, label, start])
        suggestion = {"label": label, "start": start, "end": end, "limits": limits._asdict(), "order": order}
        suggestions.append(suggestion | {"video": video.handle})

    unfamiliar = []
    for span in session.recordings.open_unfamiliar(video):
        order = digest([video.handle, span.start])
        unfamiliar.append(
            {"label": "", **span._asdict(), "limits": span._asdict(), "order": order, "video": video.handle}
        )

    return session.recordings.playback(video) | {
        "video": video.handle,
        "revision": session.revision(video),
        "box": recording.region.box if recording.region else None,
        "unscored_seconds": total_seconds(span for spans in unscored.values() for span in spans),
        "is_checked": not session.recordings.needs_checking(video),
        "suggestions": suggestions,
        "unfamiliar": unfamiliar,
    }


def add_checking_routes(api: Blueprint, session: Session) -> None:
    """Add the route ``/checking``, which lists the work that is left in one recording or, with a forecast, in all."""

    @api.get("/checking")
    def checking() -> Any:
        labels = session.recordings
        handle = request.args.get("video")
        videos = [labels.videos.get(handle) or abort(404)] if handle else labels.videos.values()
        videos = [video for video in videos if labels.needs_checking(video) or labels.open_unfamiliar(video)]
        recordings = [_describe(session, video) for video in videos]
        response = {"recordings": sorted(recordings, key=lambda one: one["video"]), "context_seconds": CONTEXT_SECONDS}
        if handle:
            return response

        raters = labels.model_raters()
        recalls = checking_recall(raters.pairs, labels.codings.classes) if raters else []
        return response | {
            "has_model": raters is not None,
            "recalls": [recall._asdict() for recall in recalls],
            "obstacle": raters.obstacle if raters else "",
        }
