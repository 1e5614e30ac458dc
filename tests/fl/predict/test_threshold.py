"""A threshold in the header of a model's file decides the label of its export, in prediction and in serving."""

import dataclasses
import json

import numpy as np
import pytest
from safetensors.numpy import save_file

from fl import Task, predict
from fl.errors import ConfigError, TaskError
from fl.metrics.operating_point import OperatingPoint
from fl.predict import manifest
from fl.tasks import ServingModule, create
from fl.workflows import export
from tests.support.model_server import request, running

torch = pytest.importorskip("torch")
pytest.importorskip("onnxscript")

AGES = np.array([-30.0, -1.5, -0.5, 0.0, 0.5, 19.9, 20.1, 30.0])


def exported(folder, task, arrays, threshold):
    point = OperatingPoint(threshold=threshold, probability=0.5, metric="sensitivity", target=0.85)
    arrays = {name: np.array(values, np.float32) for name, values in arrays.items()}
    save_file(arrays, folder / "model.safetensors", point.as_header())
    trained = export.TrainedModel(path=folder / "model.safetensors", config={"task": {}}, epsilon=None, lineage={})
    return export.export_task(trained, task, folder / "model.onnx", name="test").path


@pytest.mark.parametrize("threshold", [-1.0, 20.0], ids=["usual", "where float32 rounds the probability to 1"])
def test_the_second_class_starts_at_the_threshold(tmp_path, monkeypatch, threshold):
    options = {"columns": ["age"], "target": "ill", "classes": ["no", "yes"], "hidden": [], "scale": {"age": [0, 1]}}
    path = exported(tmp_path, create("tabular", options), {"0.weight": [[0], [1]], "0.bias": [0, 0]}, threshold)
    expected = np.where(threshold <= AGES, "yes", "no").tolist()

    predictor = predict.load(path)
    assert predictor.predict({"age": AGES})["label"].tolist() == expected
    with running(file=path) as server:
        response = server.http.post("/v2/models/model/infer", json=request({"age": AGES.tolist()})).json()
        metadata = server.http.get("/v2/models/model").json()
    assert response["outputs"][0]["data"] == expected
    assert metadata["outputs"][0]["parameters"] == {"threshold": threshold}

    without = json.loads(dataclasses.replace(predictor.manifest, format=1, operating_point=None).to_json())
    assert (predictor.manifest.format, without["format"], "operating_point" in without) == (4, 1, False)
    monkeypatch.setattr(manifest, "FORMAT", 3)
    with pytest.raises(ConfigError, match="has format 4"):
        predict.load(path)


def test_a_model_that_returns_a_probability_keeps_its_threshold(tmp_path):
    rows = torch.tensor(AGES[:, None], dtype=torch.float32)
    task = Task.from_datasets(
        lambda: torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Sigmoid()),
        (rows, (rows > 0).float()),
        loss=torch.nn.BCELoss,
        classes=["no", "yes"],
        example=rows[0],
    )
    path = exported(tmp_path, task, {"0.weight": [[1]], "0.bias": [0]}, -1.0)
    labels = predict.load(path).predict({"input": rows.numpy()})["label"]
    assert labels.tolist() == np.where(AGES >= -1, "yes", "no").tolist()


def test_an_export_without_classes_is_refused_instead_of_losing_the_threshold(tmp_path):
    class Unnamed(Task):
        train_data = evaluation_data = None

        def model(self):
            return torch.nn.Linear(1, 2, bias=False)

        def serving_module(self, model):
            return ServingModule.from_example(model, torch.zeros(1))

    with pytest.raises(TaskError, match="has a threshold, but its export does not choose one of two classes"):
        exported(tmp_path, Unnamed(), {"weight": [[0], [1]]}, -1.0)
    assert not (tmp_path / "model.onnx").exists()
