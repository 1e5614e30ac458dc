"""An input error at the centre fails a run once, and reveals no value of the centre's data."""

import dataclasses
import tempfile
import traceback
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Context, RecordDict

from fl.data import data_warnings
from fl.errors import FLError, RunError
from fl.flower import server_app
from fl.runfile import RunConfig
from fl.tasks.builtin.digits import Digits
from fl.workflows.central_evaluation import PRIVATE_LOG, centre_evaluation
from server.store.audit import Actor
from tests.support.answering_gateway import Peers
from tests.support.play import Play

LOCAL = Actor(who="local", via="cli")
AT_CENTRE = {"evaluation": {"centre_every": 1}}


@pytest.fixture
def play(tmp_path):
    made = Play(tmp_path)
    yield made
    made.centre.close()


def fail(play, name):
    """Have the scheduler start a run and its ServerApp raise; returns the traceback that Flower would log."""
    play.tick()
    config = {"journal": str(play.centre.home.runs / name)}
    with (
        tempfile.TemporaryDirectory() as folder,
        Peers(Path(folder), {}, None) as peers,
        pytest.raises(FLError) as raised,
    ):
        server_app.main(peers.grid, Context(run_id=1, node_id=0, node_config={}, state=RecordDict(), run_config=config))
    play.superlink.finish(int(play.run(name).flower_run), "failed", "ServerApp failed with exception")
    play.tick(3)
    return "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(
    ("table", "cause"),
    [
        ("x,y\n1,a\n2,Meier\n", "column y "),
        ("x,y\n1,a\nMeier,b\n", "column x "),
        ("Meier,y\n1,a\n", "there is no column x"),
    ],
)
def test_unusable_centre_data_fails_the_run_once_without_quoting_it(play, tmp_path, table, cause):
    (tmp_path / "held_out.csv").write_text(table)
    task = {"name": "tabular", "columns": ["x"], "target": "y", "classes": ["a", "b"], "centre": "held_out.csv"}
    name = play.actions.runs.submit(LOCAL, {"task": task, **AT_CENTRE}, beside=tmp_path)
    journal = play.centre.home.runs / name
    for attempt in (1, 2):
        logged, run = fail(play, name), play.run(name)
        assert (run.state, run.lives) == ("failed", attempt)
        assert run.reason.startswith(f"evaluation at the centre: {cause}")
        assert "Meier" not in logged + run.reason + (journal / "events.jsonl").read_text()
        assert "Meier" in (journal / PRIVATE_LOG).read_text()
        play.actions.runs.resume(LOCAL, name)


def test_an_initial_model_that_is_no_model_fails_the_run_once(play, tmp_path):
    (tmp_path / "model.safetensors").write_text("not a safetensors file")
    tables = {"task": {"name": "digits"}, "run": {"initial_model": "model.safetensors"}, "secagg": False}
    name = play.actions.runs.submit(LOCAL, tables, beside=tmp_path)
    fail(play, name)
    run = play.run(name)
    assert (run.state, run.lives) == ("failed", 1)
    assert "is not a complete safetensors file" in run.reason


@dataclasses.dataclass(frozen=True)
class Indiscreet(Digits):
    def centre_data(self):
        data_warnings.warn("age is -999 for Meier", public="age has a missing-value code")
        return super().centre_data()

    def model(self):
        raise ValueError("cannot convert 'Meier'")


def test_warnings_and_errors_of_libraries_are_redacted_too(tmp_path, caplog):
    config, private = RunConfig.from_dict({"task": {"name": "digits"}, **AT_CENTRE}), tmp_path / PRIVATE_LOG
    evaluate = centre_evaluation(config, Indiscreet(), private_log=private)
    with pytest.raises(RunError, match=r"^evaluation at the centre: ValueError \(details: centre-data\.log"):
        evaluate({"weight": np.zeros(1, np.float32)})
    assert "age has a missing-value code" in caplog.text
    assert "Meier" not in caplog.text
    assert "-999 for Meier" in private.read_text()
    assert "cannot convert 'Meier'" in private.read_text()


def test_a_query_does_not_read_the_centres_data():
    task = {"name": "tabular", "columns": ["x"], "target": "y", "centre": "/nowhere/held_out.csv"}
    config = RunConfig.from_dict({"task": task, "measure": {"question": "readiness"}, **AT_CENTRE})
    assert centre_evaluation(config) is None
