"""Models with any inputs and outputs: exported from an example, then compared with torch in files and in the server."""

import dataclasses
import json

import numpy as np
import pandas as pd
import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("onnxscript")

from torch import nn  # noqa: E402
from torch.utils.data import TensorDataset  # noqa: E402

from fl import Site, Task, predict, simulate  # noqa: E402
from fl.errors import InputError, TaskError  # noqa: E402
from fl.predict.compatibility import difference  # noqa: E402
from fl.serving import drift, inference, protocol  # noqa: E402
from fl.tasks import ServingModule, create, load_model  # noqa: E402
from fl.tasks.builtin.site_statistics import with_site_statistics  # noqa: E402
from fl.tasks.export.torch_model import export_task  # noqa: E402
from fl.tasks.trainer.loop import initial_arrays  # noqa: E402


def exported(folder, build, example, examples=None, **description):
    class Described(Task):
        train_data = evaluation_data = None

        def model(self):
            return build()

        def serving_module(self, model):
            return dataclasses.replace(ServingModule.from_example(model, example, **description), examples=examples)

    arrays = initial_arrays(Described(), 1)
    export_task(Described(), arrays, folder / "model.onnx", name="test", lineage={})
    return predict.load(folder / "model.onnx"), load_model(Described(), arrays).eval().requires_grad_(False)


def normal(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(2))


def close(found, expected):
    np.testing.assert_allclose(found, expected, atol=1e-5)


def served(predictor, **columns):
    schema = protocol.Schema(predictor.manifest)
    tensors = [
        {"name": name, "datatype": "FP64", "shape": it.shape, "data": it.tolist()} for name, it in columns.items()
    ]
    request = schema.parse(json.dumps({"inputs": tensors}).encode(), None, 100)
    response = json.loads(schema.respond(request, inference._score(predictor, request).outputs, "m", 1).body)
    return {it["name"]: np.reshape(it["data"], it["shape"]) for it in response["outputs"]}


class Heads(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(3, 2)

    def forward(self, signs, age):
        steps = self.layer(signs)
        return {"loss": steps.sum(), "steps": steps, "logits": steps * age[:, None], "age": age, "up": (steps > 0,)}


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.lstm = nn.Embedding(9, 4), nn.LSTM(4, 3, batch_first=True)

    def forward(self, tokens):
        return self.lstm(self.embedding(tokens))[0]


class Packed(Tagger):
    def forward(self, steps, lengths):
        packed = nn.utils.rnn.pack_padded_sequence(steps, lengths.cpu(), batch_first=True, enforce_sorted=False)
        return self.lstm(packed)[1][0][-1]


class Branching(Tagger):
    def forward(self, steps):
        return self.lstm(steps if steps.max() < 100 else -steps)[0]


@pytest.fixture(scope="module")
def heads(tmp_path_factory):
    example = {"signs": np.zeros(3), "age": 40.0, "labels": 1, "id": "a"}
    return exported(tmp_path_factory.mktemp("heads"), Heads, example, classes=["a", "b"], is_multilabel=True)


def test_a_mask_is_served_and_written_as_arrays(tmp_path):
    images = normal(3, 1, 24, 20)
    examples = {"input": -images.numpy()}, TensorDataset(-images, torch.zeros(3, 24, 20, dtype=torch.int64))
    predictor, model = exported(
        tmp_path, lambda: nn.Conv2d(1, 3, 3, padding=1), images[0], lambda _: examples, classes="abc"
    )
    np.save(tmp_path / "in.npy", images.numpy())
    assert predictor.predict_file(tmp_path / "in.npy", tmp_path / "out.npz") == 3
    predictor.predict_file(tmp_path / "in.npy", tmp_path / "out.parquet")

    with np.load(tmp_path / "out.npz") as written:
        for found in (written, served(predictor, input=images)):
            close(found["probabilities"], model(images).softmax(1))
            close(found["label"], model(images).argmax(1))
    close(np.stack(pd.read_parquet(tmp_path / "out.parquet")["label"][2]), model(images).argmax(1)[2])
    with pytest.raises(InputError, match="too large for CSV"):
        predictor.predict_file(tmp_path / "in.npy", None)


def test_named_outputs_and_several_labels_become_columns(heads, tmp_path):
    (predictor, model), signs, age = heads, normal(4, 3), normal(4)
    frame, expected = (
        pd.DataFrame({"id": list("wxyz"), "signs": signs.tolist(), "age": age.tolist()}),
        model(signs, age),
    )
    frame.to_json(tmp_path / "in.json", orient="records")
    predictor.predict_file(tmp_path / "in.json", tmp_path / "out.csv")

    for table in (pd.read_csv(tmp_path / "out.csv"), predictor.predict(frame)):
        assert list(table["id"]) == list("wxyz")
        close(table[["steps_0", "steps_1"]], expected["steps"])
        close(table[["probability_a", "probability_b"]], expected["logits"].sigmoid())
        close(table[["label_a", "label_b"]], expected["logits"] > 0)
    found = served(predictor, signs=signs, age=age)
    assert list(found) == ["label", "probabilities", "steps", "age", "up_0"]
    close(found["up_0"], expected["up"][0])


def test_each_output_is_monitored_compared_and_bounded(heads, tmp_path):
    predictor, manifest = heads[0], heads[0].manifest
    encoded = predictor.encode({"signs": [[1, 2, 3]], "age": [4]})
    collector, outputs = drift.Collector(manifest, 1, tmp_path), predictor.run(encoded)
    collector.observe(encoded, outputs)
    features = collector.snapshot()["features"]
    assert float(features["score_steps@v1"]["values"]) == pytest.approx(outputs["steps"].mean(), rel=1e-4)
    assert inference._differs("steps", np.array([[9, 0.1], [9, 2]]), np.array([[9.0, 0]] * 2), manifest).tolist() == [
        0,
        1,
    ]

    first, steps, *rest = manifest.outputs
    fewer = dataclasses.replace(manifest, outputs=(first,))
    huge = dataclasses.replace(manifest, outputs=(first, dataclasses.replace(steps, shape=(10**7,)), *rest))
    assert (difference(fewer, manifest), difference(manifest, fewer)) == ("", "the new model lacks the output steps")
    assert "output steps changes" in difference(manifest, huge)
    assert "only one label" in difference(manifest, dataclasses.replace(manifest, is_multilabel=False))
    tensors = [
        {"name": name, "datatype": "FP64", "shape": it.shape, "data": it.tolist()} for name, it in encoded.items()
    ]
    with pytest.raises(protocol.RequestError, match="JSON response would have over"):
        protocol.Schema(huge).parse(json.dumps({"inputs": tensors}).encode(), None, 100)


def test_tokens_have_any_length_but_must_be_in_the_vocabulary(tmp_path):
    predictor, model = exported(tmp_path, Tagger, torch.tensor([1, 2, 3]), classes="abc")
    rows = [[8], [0, 1, 2, 3, 4, 5, 6, 7, 8, 8, 8]]
    (tmp_path / "in.json").write_text(json.dumps(rows))

    for row, found in zip(rows, predictor.predict(tmp_path / "in.json")["probabilities"], strict=True):
        close(found.T, model(torch.tensor([row]))[0].softmax(1))
        close(served(predictor, input=np.array([row]))["probabilities"][0], found)
    assert predictor.predict_file(tmp_path / "in.json", tmp_path / "out.csv") == 2
    with pytest.raises(InputError, match="rows differ in length"):
        predictor.predict_file(tmp_path / "in.json", tmp_path / "out.npz")
    assert not (tmp_path / "out.npz").exists()
    for index in (-1, 9):
        with pytest.raises(InputError, match="not an index from 0 to 8 in row 2"):
            predictor.encode({"input": [[0], [index]]})


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_packed_sequences_are_exported_without_the_values_of_the_example(tmp_path, dtype):
    predictor, model = exported(tmp_path, lambda: Packed().to(dtype), (normal(5, 4), 3))
    steps, lengths = normal(3, 12, 4).to(dtype), torch.tensor([2, 12, 7])
    close(served(predictor, input_0=steps, input_1=lengths)["value"], model(steps, lengths))
    assert exported(tmp_path, lambda: Packed().to(dtype), (torch.zeros(5, 4), 5))[0].digest == predictor.digest


def test_one_logit_for_two_classes_keeps_the_first_format(tmp_path):
    predictor, model = exported(tmp_path, lambda: nn.Linear(3, 1).double(), np.zeros(3), classes=np.arange(2))
    close(served(predictor, input=normal(4, 3))["probabilities"][:, 1:], model(normal(4, 3).double()).sigmoid())
    document = json.loads(predictor.manifest.to_json())
    assert document["format"] == 1
    assert not {*document, *document["inputs"][0]} & {"outputs", "is_multilabel", "num_indices"}


@pytest.mark.parametrize(
    ("build", "example", "description", "message"),
    [
        (lambda: nn.Linear(3, 2), np.zeros(4), {}, r"fails on a batch like the example, input float32 \[4\]"),
        (lambda: nn.Linear(3, 2), "text", {}, "is a str, not numbers"),
        (lambda: nn.Linear(4, 2), np.zeros(4), {"variable_axes": True}, "fails on other lengths"),
        (lambda: nn.Linear(3, 2), np.zeros(3), {"variable_axes": {"x": [0]}}, "but the example has input"),
        (lambda: nn.GRU(3, 2, batch_first=True), np.zeros((5, 3)), {}, "output_1 for 7 rows has the shape"),
        (Branching, np.zeros((5, 4)), {"variable_axes": False}, "torch cannot export the model"),
    ],
)
def test_an_unsuitable_example_or_model_is_refused(tmp_path, build, example, description, message):
    with pytest.raises(TaskError, match=message):
        exported(tmp_path, build, example, **description)
    assert not list(tmp_path.iterdir())


def test_a_sites_own_scaling_imputation_and_clipping_are_exported(tmp_path):
    frame = pd.DataFrame({"id": range(60), "age": normal(60).double().numpy() + 50, "dose": 3.0, "y": 0.5})
    frame["ward"] = ["a", "b", None, "a"] * 15
    options = {"columns": ["age", "dose", "ward"], "categories": {"ward": ["a", "b"]}, "missing": "mean"}
    task, site = create("tabular", options | {"target": "y", "group": "id"}), Site("ulm", tmp_path / "data")
    site.data_dir.mkdir()
    frame.to_parquet(site.data_dir / "rows.parquet")
    held_out = task.source_rows(site, "evaluation")
    frame.loc[held_out[:3], ["age", "dose", "ward"]] = [[90, 3, "a"], [np.nan, 3, None], [50, 8, "b"]]
    frame.to_parquet(site.data_dir / "rows.parquet")
    arrays = initial_arrays(task, 1)

    export_task(with_site_statistics(task, lambda: site), arrays, tmp_path / "m.onnx", name="tabular", lineage={})

    expected = load_model(task, arrays)(task.evaluation_data(site).tensors[0]).detach()[:, 0]
    close(predict.load(tmp_path / "m.onnx").predict(frame.loc[held_out])["value"], expected)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("loss", "last", "width", "column"),
    [
        (nn.BCEWithLogitsLoss, nn.Identity, 2, "probability_b"),
        (nn.BCEWithLogitsLoss, nn.Identity, 1, "probability_b"),
        (nn.BCELoss, nn.Sigmoid, 1, "value"),
    ],
)
def test_binary_cross_entropy_exports_the_probabilities_that_it_trained(tmp_path, loss, last, width, column):
    rows = normal(20, 3)
    data = rows, (rows[:, :width] > 0).float()
    task = Task.from_datasets(lambda: nn.Sequential(nn.Linear(3, width), last()), data, loss=loss, classes=["a", "b"])
    result = simulate(task, tmp_path / "run", sites=2, rounds=1)
    result.export(tmp_path / "model.onnx", example=rows[0])
    found = predict.load(tmp_path / "model.onnx").predict({"input": rows.numpy()})
    close(found[column], result.model()[0](rows).detach().sigmoid()[:, -1])
