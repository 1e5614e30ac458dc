"""Names that Flower has moved are looked up in the installed version."""

import importlib
from importlib.metadata import version

import pytest

from fl.flower.wire.moved import explain

HAS = f"Flower {version('flwr')} has it"


def error_of(tmp_path, monkeypatch, text):
    """Return the exception from importing a module with this source."""
    (tmp_path / "of_an_app.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    importlib.invalidate_caches()
    with pytest.raises(Exception) as caught:
        importlib.import_module("of_an_app")
    return caught.value


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("from flwr.common import ServerApp", f"flwr.common has no ServerApp: {HAS} in flwr.serverapp"),
        ("import flwr\nflwr.common.FedAvg", f"flwr.common has no FedAvg: {HAS} in flwr.serverapp.strategy"),
        (
            "from flwr.no_such_module import (\n    Context,\n    FitRes as Result,\n)",
            f"flwr.no_such_module has no Context: {HAS} in flwr.app; "
            f"flwr.no_such_module has no FitRes: {HAS} in flwr.common",
        ),
        ("from flwr.app import get_project_config", f"flwr.app has no get_project_config: {HAS} in flwr.common.config"),
        ("from flwr.app import NoSuchName", f"flwr.app has no NoSuchName: {HAS} nowhere"),
    ],
)
def test_a_name_that_flower_has_elsewhere_is_found(tmp_path, monkeypatch, text, said):
    assert explain(error_of(tmp_path, monkeypatch, text)) == said


@pytest.mark.parametrize("text", ["import no_such_module", "from json import nothing", "None.flwr", "1 / 0"])
def test_other_errors_are_not_explained(tmp_path, monkeypatch, text):
    assert explain(error_of(tmp_path, monkeypatch, text)) == ""
