"""Packing, checking and finding the base model of ``run.send_base``."""

import dataclasses
import hashlib
import io
import json
import shutil
import tarfile
import tracemalloc
from functools import partial

import pytest
from safetensors.torch import save_file
from torch import nn

from fl.errors import ConfigError
from fl.flower.grid.sent_base import SentBase
from fl.runfile import RunConfig
from fl.tasks.builtin.digits import Digits
from fl.tasks.weights import sent_base
from fl.tasks.weights.sent_base import archive, local
from fl.tasks.weights.sent_base.cache import Cache
from server import journals
from server.actions.submission_checks import check_base
from server.commands import weights
from server.home import Home
from tests.support.bases import FILES, pack, write_base


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDFLEET_CACHE", str(tmp_path / "cache"))
    return write_base(tmp_path / "model")


def test_the_archive_is_a_tar_file_of_the_allowed_names_whose_digest_ignores_everything_else(folder, tmp_path):
    first = pack(folder, tmp_path)
    for name in ("modeling.py", "pytorch_model.bin", "patients.csv"):
        (folder / name).write_text("not sent")
    (folder / "config.json").rename(tmp_path / "blob")
    (folder / "config.json").symlink_to(tmp_path / "blob")  # as in Hugging Face's cache
    with local.packed(folder) as (path, description), tarfile.open(path) as tar:
        assert {entry.name: tar.extractfile(entry).read() for entry in tar} == FILES
        assert hashlib.sha256(path.read_bytes()).hexdigest() == description.digest == first.digest
    assert not path.exists()


def test_packing_and_unpacking_take_constant_memory(folder, tmp_path):
    with (folder / "model.safetensors").open("r+b") as file:
        file.truncate(40 << 20)
    tracemalloc.start()
    try:
        with local.packed(folder) as (path, description):
            Cache(tmp_path / "bases").add(description.digest, partial(archive.unpack, path))
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", ["tokenizer_config.json", "special_tokens_map.json"])
def test_a_template_in_a_json_file_is_described_too(folder, name):
    (folder / name).write_text(json.dumps({"chat_template": [{"name": "default", "template": "{{ hidden }}"}]}))
    assert "{{ hidden }}" in archive.describe(archive.select(folder)).templates[name]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("model.safetensors", "version 1 of a pointer", "not a safetensors file"),
        ("config.json", "[", "invalid config.json"),
        ("config.json", '{"transformers_weights": "other.safetensors"}', "outside the base"),
        ("config.json", '{"text_config": {"_attn_implementation": "org/kernel"}}', "outside the base"),
        ("special_tokens_map.json", '{"tokenizer_file": "../other.json"}', "outside the base"),
        ("model.safetensors.index.json", '{"weight_map": {"w": "../model.safetensors"}}', "lacks the weights"),
        ("model.safetensors.index.json", '{"weight_map": {"w": "config.json"}}', "lacks the weights"),
    ],
)
def test_a_faulty_file_is_refused_by_name(folder, name, content, message):
    (folder / name).write_text(content)
    with pytest.raises(ConfigError, match=message):
        local.with_source({"name": "text", "base": "model"}, folder.parent)


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("modeling.py", tarfile.REGTYPE),
        ("model/../../x.safetensors", tarfile.REGTYPE),
        ("config.json", tarfile.REGTYPE),
        ("vocab.txt", tarfile.SYMTYPE),
    ],
)
def test_nothing_is_unpacked_from_an_archive_with_another_entry(folder, tmp_path, name, kind):
    path = tmp_path / pack(folder, tmp_path).digest
    entry = tarfile.TarInfo(name)
    entry.type = kind
    with tarfile.open(path, "a") as tar:
        tar.addfile(entry, io.BytesIO())
    with pytest.raises(ConfigError, match=name):
        Cache(tmp_path / "bases").add(path.name, partial(archive.unpack, path))
    assert not list((tmp_path / "bases").iterdir())


def test_a_run_file_sends_its_base_only_if_it_says_so_and_the_sites_are_elsewhere(folder, tmp_path):
    file = tmp_path / "run.toml"
    file.write_text('[task]\nname = "mine:Task"\nbase = "model"\n')
    read = partial(journals.read_run_file, file)
    assert "send_base" not in read().to_dict()["run"]
    assert read().task["base"] == "model"
    file.write_text(file.read_text() + "[run]\nsend_base = true\n")
    assert (read().run.send_base, read().task["base"]) == (True, str(folder))
    assert read(is_local=True).run.send_base is None
    (tmp_path / "weights.pt").touch()
    with pytest.raises(ConfigError, match=r"neither a folder nor a \.safetensors file"):
        read(overrides=["task.base=weights.pt"])
    file.write_text('run.send_base = true\ntask.name = "digits"\n')
    with pytest.raises(ConfigError, match=r"task\.base is not set"):
        read()


def test_the_centre_accepts_only_an_intact_base_of_the_same_project(folder, tmp_path):
    home = Home(tmp_path / "centre")
    uploads = home.models / "uploads" / "xray"
    description = pack(folder, uploads)
    config = RunConfig.from_dict({"task": {"name": "mine:Task", "base": sent_base.reference(description.digest)}})
    check_base(home, "xray", config)
    with pytest.raises(ConfigError, match="not uploaded to the project sepsis"):
        check_base(home, "sepsis", config)
    with pytest.raises(ConfigError, match="was not uploaded, although"):
        check_base(home, "xray", RunConfig.from_dict({"run": {"send_base": True}, "task": {"name": "digits"}}))
    stored = SentBase.of(config, home.runs / "run")
    assert stored.description == description
    stored.path.write_bytes(stored.path.read_bytes().replace(b"messages", b"massages"))
    with pytest.raises(ConfigError, match="missing or damaged"):
        SentBase.of(config, home.runs / "run")


def test_an_export_uses_the_submitted_folder_only_while_it_is_unchanged(folder, tmp_path):
    with local.packed(folder) as (_, description):
        table = {"base": sent_base.reference(description.digest)}
    assert local.with_local_base(table) == {"base": str(folder)}
    shutil.copy(folder / "config.json", folder / "chat_template.jinja")
    with pytest.raises(ConfigError, match="not on this computer"):
        local.with_local_base(table)


@dataclasses.dataclass(frozen=True)
class Probe(Digits):
    is_frozen: bool = False

    def model(self):
        return nn.Sequential(nn.Linear(512, 512).requires_grad_(not self.is_frozen), nn.Linear(512, 2))


@pytest.mark.parametrize("is_frozen", [True, False])
def test_the_check_of_an_initial_model_with_large_frozen_layers_suggests_sending_a_base(tmp_path, capsys, is_frozen):
    path = tmp_path / "whole.safetensors"
    save_file(Probe().model().state_dict(), path)
    task = {"name": f"{__name__}:Probe", "is_frozen": is_frozen}
    weights.check(RunConfig.from_dict({"run": {"initial_model": str(path)}, "task": task}), tmp_path)
    assert ("run.send_base" in capsys.readouterr().err) is is_frozen
