"""Test pinning, downloading and verifying pretrained models with real folders, a real proxy and the real Hub."""

import json
import os
import shutil
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import huggingface_hub
import numpy as np
import pytest
from safetensors.numpy import save_file

from pipeline_lib.models.pretrained import hub
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.network import unreachable

MODEL = "facebook/dinov2-small"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    folder = tmp_path / "backbone"
    folder.mkdir()
    (folder / "config.json").write_text('{"model_type": "vit"}')
    (folder / "preprocessor_config.json").write_text('{"size": 32}')
    save_file({"weight": np.zeros(100, np.float32)}, folder / hub.WEIGHTS)
    return folder


@pytest.fixture
def empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if unreachable(hub.host()):
        pytest.skip("the Hugging Face Hub cannot be reached")
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "cache"))


def test_a_copy_matches_the_pin_and_different_weights_do_not(folder: Path, tmp_path: Path) -> None:
    digest = hub.weights_digest(folder)
    copy = shutil.copytree(folder, tmp_path / "copy")
    (copy / "tokenizer.json").write_text("{}")
    assert hub.fetch(str(copy), digest) == copy
    # Keep the size and modification time the same.
    status = (folder / hub.WEIGHTS).stat()
    save_file({"weight": np.ones(100, np.float32)}, folder / hub.WEIGHTS)
    os.utime(folder / hub.WEIGHTS, ns=(status.st_atime_ns, status.st_mtime_ns))
    (copy / "preprocessor_config.json").write_text('{"size": 64}')
    for changed in (folder, copy):
        with pytest.raises(UserError, match=changed.name):
            hub.fetch(str(changed), digest)


@pytest.mark.parametrize("name", ["config.json", "preprocessor_config.json", hub.WEIGHTS])
def test_a_missing_file_is_named(folder: Path, name: str) -> None:
    (folder / name).unlink()
    with pytest.raises(UserError, match=name):
        hub.pin(str(folder))


@pytest.mark.parametrize("name", ["config.json", "preprocessor_config.json", hub.WEIGHTS])
def test_a_truncated_file_is_named(folder: Path, name: str) -> None:
    (folder / name).write_bytes((folder / name).read_bytes()[:-4])
    with pytest.raises(UserError, match=name):
        hub.pin(str(folder))


def test_every_shard_of_the_weights_is_needed(folder: Path) -> None:
    shards = {"a": "model-1.safetensors", "b": "model-2.safetensors"}
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": shards}))
    (folder / hub.WEIGHTS).rename(folder / shards["a"])
    with pytest.raises(UserError, match=shards["b"]):
        hub.fetch(str(folder))
    shutil.copy(folder / shards["a"], folder / shards["b"])
    assert hub.fetch(str(folder)) == folder


@pytest.mark.parametrize("name", ["/models/moved", "./moved", "moved"])
def test_a_moved_folder_is_not_looked_up_on_the_hub(name: str) -> None:
    with pytest.raises(UserError, match="moved") as error:
        hub.fetch(name)
    assert "hf download" not in str(error.value)


@pytest.mark.slow
def test_pinning_downloads_no_weights_and_a_partial_cache_is_completed(
    empty_cache: None, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    name = hub.pin(MODEL)
    folder = Path(huggingface_hub.try_to_load_from_cache(MODEL, "config.json")).parent
    assert not (folder / hub.WEIGHTS).exists()
    assert hub.fetch(name) == folder
    assert f"{(folder / hub.WEIGHTS).stat().st_size / 1e6:.0f} MB" in caplog.text
    # This is what `AutoModel.from_pretrained` leaves.
    processor = folder / "preprocessor_config.json"
    processor.resolve().unlink()
    processor.unlink()
    assert hub.pin(MODEL) == name
    assert processor.is_file()


class RefusingProxy(BaseHTTPRequestHandler):
    def do_CONNECT(self) -> None:
        self.send_error(403)


@pytest.mark.slow
@pytest.mark.parametrize("proxy", ["http://127.0.0.1:{}", "socks5://127.0.0.1:9", "gopher://127.0.0.1:9"])
def test_a_broken_proxy_is_a_user_error(proxy: str, tmp_path: Path) -> None:
    # The Hub's client reads the proxy once per process.
    script = f"from pipeline_lib.models.pretrained import hub; hub.pin({MODEL!r})"
    with HTTPServer(("127.0.0.1", 0), RefusingProxy) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        environment |= {"ALL_PROXY": proxy.format(server.server_port), "HF_HOME": str(tmp_path)}
        result = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True)
        server.shutdown()
    last_line = result.stderr.splitlines()[-1]
    assert "UserError" in last_line and f"hf download {MODEL}" in last_line
