"""Serve the page and its JSON API so that only the current user can reach them.

Every URL begins with a random token. A cookie would be unsafe, because browsers send cookies to every port of
localhost, including other users' servers. Requests identify videos by digest, so they cannot name arbitrary paths.
"""

import logging
import mimetypes
import os
import secrets
import socket
import tempfile
import threading
import webbrowser
from pathlib import Path
from typing import Any, Literal

from flask import Blueprint, Flask, Response, abort, request, send_file
from werkzeug.exceptions import HTTPException
from werkzeug.serving import make_server

from flowdistill.study.review import blind
from flowdistill.study.review.check_view import add_checking_routes
from flowdistill.study.review.results_view import add_result_routes
from flowdistill.study.review.session import Session
from flowdistill.study.review.videos import MAX_FPS, MAX_SECONDS, ReviewVideo, audio_preview, frame_times, preview
from pipeline_lib.utils.errors import FileInUseError, UserError
from pipeline_lib.utils.platforms import has_desktop
from pipeline_lib.video.decode import DecodingError

logger = logging.getLogger(__name__)

LOOPBACK = "127.0.0.1"
_HEADERS = {
    "Content-Security-Policy": "default-src 'self'; media-src 'self' blob:; frame-ancestors 'none'; base-uri 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
# A video's key is derived from its content, so the browser can cache previews.
_PREVIEW_HEADERS = {"Content-Type": "video/mp4", "Cache-Control": "private, max-age=3600"}
# The report is one file with inline styles and images. The sandbox keeps it from using the API.
_REPORT_POLICY = "sandbox allow-scripts; default-src 'unsafe-inline' data:"


def _secure(app: Flask, token: str) -> None:
    """Refuse requests without the token, for another host (DNS rebinding), or from another site's page."""

    @app.before_request
    def check_request() -> None:
        # The port is not checked, because `ssh -L` can forward from a different one.
        is_local = request.host.partition(":")[0] in (LOOPBACK, "localhost")
        is_own_page = request.origin in (None, f"http://{request.host}")
        has_token = secrets.compare_digest(request.path.split("/")[1].encode(), token.encode())
        if not (is_local and is_own_page and has_token):
            abort(403, "Open the address that `flowdistill review` printed in the terminal.")

    @app.after_request
    def add_headers(response: Response) -> Response:
        for name, value in _HEADERS.items():
            response.headers.setdefault(name, value)
        return response


def _explain_errors(app: Flask, is_blind: bool) -> None:
    """Register error handlers that respond in plain text, which the page shows to the user."""

    @app.errorhandler(HTTPException)
    @app.errorhandler(UserError)
    @app.errorhandler(DecodingError)
    @app.errorhandler(OSError)
    def explain(error: Exception) -> Response:
        status = error.code if isinstance(error, HTTPException) else 400
        if isinstance(error, FileInUseError):
            # The page keeps the edit and offers to try again.
            status = 423

        message = str(error)
        # Errors about reading a video or a label file contain file names.
        may_name_files = request.method == "GET" or isinstance(error, OSError | FileInUseError)
        if is_blind and may_name_files and not isinstance(error, HTTPException):
            logger.error(message)
            message = "This could not be loaded or saved. The terminal that runs `flowdistill review` shows the reason."
        return Response(message, status, mimetype="text/plain")


def _restrict_to_blind_coding(app: Flask) -> None:
    """Refuse all routes that a blind coder does not need, and hide the dates of video files."""

    @app.before_request
    def check_endpoint() -> None:
        if (request.endpoint or "").removeprefix("api.") not in blind.ENDPOINTS:
            abort(403, "This is not available in blind mode.")

    @app.after_request
    def remove_dates(response: Response) -> Response:
        response.headers.remove("Last-Modified")
        response.headers.remove("ETag")
        return response


def _video(session: Session, key: str) -> ReviewVideo:
    return session.labels.videos.get(key) or abort(404, "This video is not in the run.")


def _add_label_routes(api: Blueprint, session: Session) -> None:
    """Add the routes that read and edit labels."""

    @api.get("/state")
    def state() -> Any:
        session.refresh()
        return session.state()

    @api.post("/edits")
    def save() -> Any:
        return {"id": session.save(request.get_json()), "state": session.state()}

    @api.post("/<any(undo, redo):action>/<int(min=1):id>")
    def undo(action: Literal["undo", "redo"], id: int) -> Any:
        session.undo(id, action)
        return session.state()

    @api.post("/resolve")
    def resolve() -> Any:
        body = request.get_json()
        return {"id": session.resolve(body["keep"], body["titles"]), "state": session.state()}

    @api.get("/labels.csv")
    def export() -> Any:
        return session.merged_labels(), {"Content-Type": "text/csv"}

    @api.get("/batch")
    def batch() -> Any:
        return session.with_revisions(session.batch(request.args.get("size", 12, int)))

    @api.get("/check")
    def check() -> Any:
        session.store.refresh()
        return session.with_revisions(session.labels.suspects())


def _add_recording_routes(api: Blueprint, session: Session) -> None:
    """Add the routes for a recording's events and regions, and for the study sheet."""

    @api.get("/recordings/<key>")
    def recording(key: str) -> Any:
        return session.recording(_video(session, key))

    @api.get("/unscored")
    def unscored() -> Any:
        return list(session.recordings.unscored(request.args["label"], session.coder))

    @api.get("/sheet")
    def sheet() -> Any:
        return session.sheet()

    @api.post("/sheet")
    def save_sheet() -> Any:
        body = request.get_json()
        session.save_sheet(body["columns"], body["rows"], body["version"])
        return session.state()

    @api.post("/subject/<key>")
    def set_subject(key: str) -> Any:
        session.set_subject(_video(session, key), request.get_json()["subject"])
        return session.state()

    @api.post("/regions/<key>")
    def set_regions(key: str) -> Any:
        body = request.get_json()
        session.set_regions(_video(session, key), body["boxes"], body["for_all"])
        return session.state()


def _add_file_routes(api: Blueprint, session: Session) -> None:
    """Add the routes of the report and the videos."""

    @api.get("/report.html")
    def report() -> Any:
        return (session.run / "report.html").read_bytes(), {"Content-Security-Policy": _REPORT_POLICY}

    @api.get("/frames/<key>")
    def frames(key: str) -> Any:
        video = _video(session, key)
        return frame_times(video.file, video.decoding.stream, video.decoding.start_offset)

    @api.get("/videos/<key>")
    def original(key: str) -> Any:
        # Flask answers range requests. Browsers detect the actual container format themselves.
        return send_file(_video(session, key).file, "video/mp4", download_name=key)

    @api.get("/previews/<key>")
    def transcoded(key: str) -> Any:
        video = _video(session, key)
        offset = request.args.get("offset", 0.0, float)
        seconds = request.args.get("seconds", MAX_SECONDS, float)
        content = preview(video.pieces(offset, seconds), offset, seconds, request.args.get("fps", MAX_FPS, float))
        return content, _PREVIEW_HEADERS

    @api.get("/audio/<key>")
    def audio(key: str) -> Any:
        video = _video(session, key)
        offset = request.args.get("offset", 0.0, float)
        seconds = request.args.get("seconds", MAX_SECONDS, float)
        return audio_preview(video.pieces(offset, seconds), offset, seconds), _PREVIEW_HEADERS


def create_app(session: Session, token: str) -> Flask:
    """Build the WSGI application, whose routes are all under ``/{token}/``."""
    # The Windows registry often maps .js to text/plain, which browsers refuse to run.
    mimetypes.add_type("text/javascript", ".js")
    app = Flask(__name__, static_url_path=f"/{token}/static")
    _secure(app, token)
    _explain_errors(app, session.is_blind)
    if session.is_blind:
        _restrict_to_blind_coding(app)

    api = Blueprint("api", __name__, url_prefix=f"/{token}")
    api.add_url_rule("/", "page", lambda: app.send_static_file("index.html"))
    api.add_url_rule("/retrain", "training", session.training)
    api.add_url_rule("/retrain", "retrain", session.retrain, methods=["POST"])
    api.add_url_rule("/cancel", "cancel", session.cancel, methods=["POST"])
    _add_label_routes(api, session)
    _add_recording_routes(api, session)
    _add_file_routes(api, session)
    add_checking_routes(api, session)
    add_result_routes(api, session)
    app.register_blueprint(api)
    return app


def serve(session: Session, port: int, open_browser: bool) -> None:
    """Serve the page on the loopback interface until Ctrl-C.

    Args:
        session: The run to review.
        port: The TCP port, or 0 for a free one.
        open_browser: Whether to open the page, if there is a display.

    Raises:
        UserError: If the port cannot be used.
    """
    token = secrets.token_urlsafe(24)
    # The request log would expose the token.
    logging.getLogger("werkzeug").setLevel(logging.WARNING)

    try:
        listener = socket.create_server((LOOPBACK, port))
    except OSError as error:
        raise UserError(f"--port {port} cannot be used ({os.strerror(error.errno or 0)}). Choose another.") from None
    server = make_server(LOOPBACK, port, create_app(session, token), threaded=True, fd=listener.fileno())

    port = listener.getsockname()[1]
    url = f"http://{LOOPBACK}:{port}/{token}/"
    print(f"Open {url}")
    print(f"From another machine, first run: ssh -L {port}:{LOOPBACK}:{port} {socket.gethostname()}")
    print(f"Every edit is saved immediately to {session.store.folder}. Press Ctrl-C to stop the server.", flush=True)

    # Other users can read the browser's command line, so the token is passed in a private redirect file, as in Jupyter.
    with tempfile.TemporaryDirectory(dir=session.run / "review") as folder:
        redirect = Path(folder, "open.html")
        redirect.write_text(f'<meta http-equiv="refresh" content="0; url={url}">', encoding="utf-8")
        # Without a display, Python would start a text browser in this terminal.
        if open_browser and has_desktop():
            threading.Thread(target=webbrowser.open, args=[redirect.as_uri()], daemon=True).start()
        server.serve_forever()
