"""``fl model register`` adds a model from elsewhere, which then works like a trained one."""

import json
import math
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file
from sqlalchemy import func, select

from fl import predict
from fl.aggregation import ancestry
from server import web
from server.scheduler import recover
from server.store.tables import Model
from tests.fl.tasks.script.test_export import TABLE, write_data
from tests.server.commands.test_model_export import connected, fl  # noqa: F401  # a fixture
from tests.support import control_planes
from tests.support.task_projects import write

# ruff: noqa: F811

torch = pytest.importorskip("torch")
pytest.importorskip("onnxscript")

RUN = 'task = { name = "tabular", columns = ["age"], target = "ill", classes = ["no", "yes"], hidden = [] }\n'
WEIGHTS = {"0.weight": np.array([[0], [1]], np.float32), "0.bias": np.zeros(2, np.float32)}
SCALE = ("--preprocessing", "scale.json")


@pytest.fixture
def centre(fl, tmp_path, monkeypatch):
    write(tmp_path, {"run.toml": RUN, "scale.json": '{"scale": {"age": [60, 10]}}'})
    save_file(WEIGHTS, tmp_path / "weights.safetensors")
    control_plane = control_planes.create(tmp_path)
    with connected(control_plane, monkeypatch) as control_plane.api:
        yield control_plane
    control_plane.store.close()


def test_a_state_dictionary_predicts_with_its_own_scale_and_threshold(fl, centre):
    torch.save({name: torch.tensor(values) for name, values in WEIGHTS.items()}, "weights.pt")
    status, _, err = fl("model", "register", "weights.pt", "run.toml", *SCALE, "--threshold", 0.2, "--note", "a paper")
    assert status == 0, err

    card = " ".join(fl("model", "show", 1)[1].split())
    assert "not trained here: local registered it from a file (a paper)" in card
    assert "positive from a probability of 0.2" in card
    run = centre.api.model("1").run
    assert centre.api.run(run).row.state == "completed"
    assert fl("model", "promote", 1, "best")[0] == 0
    assert fl("model", "export", "best", "model.onnx")[0] == 0
    boundary = 60 + 10 * math.log(0.2 / 0.8)
    labels = predict.load("model.onnx").predict({"age": [boundary - 0.01, boundary + 0.01]})["label"]
    assert labels.tolist() == ["no", "yes"]


def test_the_dashboard_and_an_imported_journal_say_that_it_was_not_trained_here(fl, centre, tmp_path):
    claimed = {ancestry.HEADER: json.dumps({"delta": 1e-5, "rho": 0.1})}
    save_file(WEIGHTS, "weights.safetensors", claimed)
    model = json.loads(fl("model", "register", "weights.safetensors", "run.toml", *SCALE, "--json")[1])
    assert ancestry.of_model(Path(model["path"])) is None
    web.install(centre.app)
    browser = centre.client()
    browser.headers["accept"] = "text/html"
    assert "not trained here" in browser.get("/models/1").text
    for page in ("/", "/models", "/runs", f"/runs/{model['run']}"):
        assert browser.get(page).status_code == 200, page

    (tmp_path / "other").mkdir()
    other = control_planes.create(tmp_path / "other")
    recover.adopt(other.store, Path(model["path"]).parents[3])
    with other.store.read() as session:
        assert json.loads(session.scalars(select(Model.provenance)).one())["is_imported"]
    other.store.close()


@pytest.mark.parametrize(
    ("weights", "options", "message"),
    [
        (WEIGHTS, (), "lacks the scale of a number"),
        (WEIGHTS, (*SCALE, "--threshold", 2), "must be a probability"),
        (WEIGHTS, ("--preprocessing", "run.toml"), "is not a JSON object"),
        ({"fc.weight": WEIGHTS["0.weight"]}, SCALE, "does not fit the task tabular"),
        (WEIGHTS | {"0.bias": np.full(2, np.nan, np.float32)}, SCALE, "0.bias contains NaN"),
    ],
)
def test_a_model_that_sites_could_not_evaluate_as_it_was_trained_is_refused(fl, centre, weights, options, message):
    save_file(weights, "weights.safetensors")
    status, _, err = fl("model", "register", "weights.safetensors", "run.toml", *options)
    assert (status, message in err) == (2, True), err
    with centre.store.read() as session:
        assert session.scalar(select(func.count(Model.number))) == 0
    assert not centre.api.runs()


@pytest.mark.extended
def test_a_script_gets_the_supplied_values_from_pooled_and_is_released(fl, centre, tmp_path):
    values = {"fill": {"median": [50, 0, 0]}, "scale": {"mean": [60, 0, 0], "std": [10, 1, 1]}}
    run_file = 'task = { name = "train.py", arguments = "{data}" }'
    write(tmp_path, {"code/train.py": TABLE, "code/run.toml": run_file, "pooled.json": json.dumps(values)})
    weights = {"0.weight": np.eye(4, 3), "0.bias": np.zeros(4), "2.weight": np.eye(1, 4), "2.bias": np.zeros(1)}
    save_file(weights, "weights.safetensors")
    status, _, err = fl("model", "register", "weights.safetensors", "code/run.toml", "--preprocessing", "pooled.json")
    assert status == 0, err
    status, _, err = fl("model", "export", 1, "m.onnx", "--code", "code", "--data", write_data(tmp_path / "sample", 1))
    assert status == 0, err
    found = predict.load("m.onnx").predict({"age": [None, 80], "crp": [1, 1], "sodium": [1, 1]})["probability_ill"]
    np.testing.assert_allclose(found, 1 / (1 + np.exp(-np.tanh([-1, 2]))), atol=1e-6)

    assert fl("model", "promote", 1, "best")[0] == fl("model", "key", "release.key")[0] == 0
    release = "model release best --key release.key --code code --data sample --detach"
    status, _, err = fl(*release.split())
    assert status == 0, err
    assert centre.api.has_artifact("best", predict.load("m.onnx").digest)
