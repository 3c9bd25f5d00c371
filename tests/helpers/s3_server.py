"""A real local S3 server (SeaweedFS) with one user."""

import json
import socket
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

from pyarrow import fs

ACCESS_KEY = "AKIAOFTHETESTS"
SECRET_KEY = "a-secret-that-no-file-may-hold"
BUCKET = "footage"


class S3Server:
    """A server that keeps its objects in ``folder`` across restarts. ``weed`` is the SeaweedFS executable."""

    def __init__(self, weed: Path, folder: Path) -> None:
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        user = {"name": "tests", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        (folder / "users.json").write_text(json.dumps({"identities": [user]}))
        ports = {}
        with ExitStack() as sockets:
            for part in ("master", "volume", "filer", "s3"):
                for key in (f"{part}.port", f"{part}.port.grpc"):
                    ports[key] = sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        self._folder = folder
        self._command = [weed, "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
        self._command += ["-master.volumeSizeLimitMB=64", "-volume.max=32", "-volume.minFreeSpace=0"]
        self._command += ["-s3", "-s3.config=users.json", "-s3.port.iceberg=0"]
        self._command += [f"-{key}={port}" for key, port in ports.items()]
        endpoint = f"http://127.0.0.1:{ports['s3.port']}"
        self.environment = {
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "no_proxy": "127.0.0.1",
        }
        self.client = fs.S3FileSystem(
            access_key=ACCESS_KEY,
            secret_key=SECRET_KEY,
            region="us-east-1",
            endpoint_override=endpoint,
            allow_bucket_creation=True,
        )

    def start(self) -> None:
        """Start the server, and wait until it can store and return an object."""
        with open(self._folder / "log", "ab") as log:
            self._process = subprocess.Popen(self._command, cwd=self._folder, stdout=log, stderr=log)
        deadline = time.monotonic() + 180
        while True:
            try:
                self.client.create_dir(BUCKET)
                self.put("ready", bytes(10_000))
                self.client.open_input_file(f"{BUCKET}/ready").read()
                return
            except OSError:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    self.kill()
                    raise
                time.sleep(0.5)

    def kill(self) -> None:
        """Kill the server immediately, as a crash would."""
        self._process.kill()
        self._process.wait()

    def put(self, key: str, content: bytes) -> None:
        """Store one object."""
        with self.client.open_output_stream(f"{BUCKET}/{key}", compression=None) as stream:
            stream.write(content)

    def upload(self, folder: Path, prefix: str) -> str:
        """Copy a folder's files, without markers for its directories, and return the URL of the copy."""
        for path in folder.rglob("*"):
            if path.is_file():
                self.put(f"{prefix}/{path.relative_to(folder)}", path.read_bytes())
        return f"s3://{BUCKET}/{prefix}"
