"""Serve the page and its JSON API to this user alone.

Every URL begins with a random token. A cookie would not do: browsers send it to all ports of localhost, and so to the
servers of other users. Videos are named by keys, so no request can name a path.
"""

import io
import logging
import secrets
import threading
import webbrowser
from dataclasses import replace
from pathlib import Path
from typing import Any

from flask import Flask, Response, abort, request, send_file
from werkzeug.serving import make_server

from pipeline_lib.data.labels.edits import write_csv
from pipeline_lib.data.video.decode import DecodingError
from pipeline_lib.review.previews import preview
from pipeline_lib.review.session import Session
from pipeline_lib.utils.errors import UserError

LOOPBACK = ("127.0.0.1", "localhost")
_HEADERS = {
    "Content-Security-Policy": "default-src 'self'; media-src 'self' blob:; frame-ancestors 'none'; base-uri 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
