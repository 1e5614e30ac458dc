"""A remote user's state dictionary starts runs of a real federation."""

import json
from pathlib import Path

import pytest
import safetensors.torch
import torch

from fl import cli
from fl.journal.checkpoint import model_path
from fl.system.files import write_atomic
from fl.tasks import registry
from server.actions.users import UserActions
from tests.support.control_planes import OPERATOR
from tests.support.real_centre import RealCentre

pytestmark = [pytest.mark.federation, pytest.mark.timeout(1500), pytest.mark.extended]

RUN = """
run = { rounds = 1, initial_model = "pretrained.pth" }
task = { name = "digits" }
round = { min_online = 3 }
secagg = {}
"""


@pytest.fixture
def centre(tmp_path, monkeypatch):
    centre = RealCentre(tmp_path, sites=3)
    try:
        store = centre.home.open_store()
        users = UserActions(store)
        users.add_user(OPERATOR, "ada", "operator", ("default",))
        write_atomic(tmp_path / "token", users.add_token(OPERATOR, "ada").secret, mode=0o600)
        store.close()
        control = json.loads((centre.home.path / "control.json").read_text())
        monkeypatch.setenv("FEDFLEET_SERVER", control["url"])
        monkeypatch.setenv("FEDFLEET_TOKEN_FILE", str(tmp_path / "token"))
        if control.get("ca"):
            monkeypatch.setenv("FEDFLEET_CA_FILE", str(centre.home.path / control["ca"]))
        monkeypatch.setenv("FEDFLEET_CACHE", str(tmp_path / "cache"))
        monkeypatch.chdir(tmp_path)
        yield centre
    finally:
        centre.end()


def test_a_private_run_and_a_gated_pipeline_start_from_one_upload(centre, capsys):
    weights = registry.create("digits", {}).model().bfloat16().state_dict()
    torch.save({"epoch": 9, "state_dict": weights}, "pretrained.pth")
    Path("run.toml").write_text(RUN)
    Path("private.toml").write_text(RUN + "privacy = { epsilon = 4.0 }\n")
    Path("nightly.toml").write_text(
        'run = "run.toml"\npromote = "production"\n[gate.sites]\naccuracy = { at_least = 0.01 }\n'
    )
    for line in (
        "run start private.toml",
        "model show 1",
        "pipeline apply nightly.toml",
        "pipeline trigger nightly --follow",
        "model export production digits.onnx",
    ):
        assert cli.run(line.split()) == 0, capsys.readouterr().err
    with centre.client() as client:
        runs = client.runs(category="training")
    assert [run.submitted_by for run in runs] == ["ada", "ada"]
    for run in runs:
        initial = safetensors.torch.load_file(model_path(centre.home.runs / run.name, 0))
        torch.testing.assert_close(initial, {name: tensor.float() for name, tensor in weights.items()}, rtol=0, atol=0)
    assert len(list(centre.home.models.glob("uploads/*/*"))) == 1
