"""Model names on the Hugging Face Hub, with the real client and a local server that has the Hub's routes."""

import hashlib
import http.server
import json
import threading

import pytest

from fl.errors import TaskError
from fl.runfile import RunConfig
from fl.tasks import hub
from server.journals import read_run_file, validate_config
from simulations import Scenario

FIRST, SECOND = "1" * 40, "2" * 40
SAFE = ["config.json", "model.safetensors", "tokenizer.json"]
UNSAFE = ["modeling.py", "pytorch_model.bin", "onnx/model.safetensors"]


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        server = self.server
        server.requests.append(self.path)
        commit = next((it for it in (FIRST, SECOND) if it in self.path), server.main)
        files = UNSAFE if "org/pickled" in self.path else SAFE + UNSAFE
        info = {"id": "org/model", "sha": commit, "siblings": [{"rfilename": name} for name in files]}
        body = (json.dumps(info) if self.path.startswith("/api/") else self.path).encode()
        self.send_response(404 if "missing" in self.path or self.path.endswith(server.broken) else 200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", hashlib.sha256(body).hexdigest())
        self.send_header("X-Repo-Commit", commit)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


@pytest.fixture
def server(tmp_path, monkeypatch):
    from huggingface_hub import constants

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.requests, server.main, server.broken = [], FIRST, ()
        endpoint = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr(constants, "ENDPOINT", endpoint)
        template = endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def run_file(directory, base):
    (directory / "run.toml").write_text(f'[task]\nname = "text"\nbase = "{base}"\npath = "tables/notes.csv"\n')
    return directory / "run.toml"


def test_a_model_is_downloaded_once_without_code_and_stays_at_its_commit(server):
    folder = hub.download("org/model")
    assert sorted(file.name for file in folder.iterdir()) == SAFE
    assert hub.name_of(folder) == f"org/model@{FIRST}"
    server.main = SECOND
    server.requests.clear()
    assert hub.download("org/model") == folder
    assert server.requests == []
    (folder / "model.safetensors").unlink()
    assert (hub.download("org/model") / "model.safetensors").read_text().endswith(f"{FIRST}/model.safetensors")
    assert hub.download(f"org/model@{SECOND}").name == SECOND


def test_an_interrupted_download_is_completed(server):
    server.broken = ("tokenizer.json",)
    with pytest.raises(TaskError, match="cannot be downloaded"):
        hub.download("org/model")
    server.broken = ()
    assert sorted(file.name for file in hub.download("org/model").iterdir()) == SAFE


def test_a_model_from_the_cache_is_used_offline(server, monkeypatch):
    from huggingface_hub import constants, snapshot_download

    folder = snapshot_download("org/model", allow_patterns=SAFE)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert str(hub.download("org/model")) == folder


@pytest.mark.parametrize(
    ("name", "words"), [("org/pickled", "has no safetensors weights"), ("org/missing", "cannot be downloaded.*404")]
)
def test_a_model_that_cannot_be_used_is_refused_before_any_download(server, name, words):
    with pytest.raises(TaskError, match=words):
        hub.download(name)
    assert not any("/resolve/" in path for path in server.requests)


def test_simulations_and_local_federations_record_the_folder_of_the_commit(server, tmp_path):
    file = run_file(tmp_path, "org/model")
    folder = str(hub.download("org/model"))
    assert Scenario.from_file(file).config.task["base"] == folder
    assert read_run_file(file, is_local=True).task["base"] == folder


def test_a_deployment_downloads_nothing_and_prints_the_command(server, tmp_path, capsys):
    file = run_file(tmp_path, "org/model@v2")
    for config in (read_run_file(file), validate_config(RunConfig.from_file(file), tmp_path)):
        assert config.task["base"] == str(tmp_path / "org/model@v2")
    assert "hf download org/model --revision v2 --local-dir DIR" in capsys.readouterr().err
    assert server.requests == []


@pytest.mark.parametrize("base", ["models/misspelt", "minilm", "../org/model", "/org/model", "a/b/c"])
def test_a_path_is_never_looked_up(server, tmp_path, base):
    (tmp_path / "models").mkdir()
    assert Scenario.from_file(run_file(tmp_path, base)).config.task["base"] == str(tmp_path / base)
    assert server.requests == []
