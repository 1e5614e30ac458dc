"""``fl model export`` of a script's model, against NumPy with the run's weights and pooled values."""

import dataclasses
import json
import subprocess
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from safetensors.numpy import load_file, save_file

import fl
from fl import predict
from fl.arrays import ArrayFile
from fl.errors import InputError
from fl.metrics.operating_point import OperatingPoint, of_header
from fl.system.confinement import centre_confinement, local_confinement, task_paths
from fl.workflows import export, standardisation
from tests.server.commands.test_model_export import fl as command  # noqa: F401  # a fixture
from tests.support import peers
from tests.support.model_server import running
from tests.support.task_projects import write

# ruff: noqa: F811

pytest.importorskip("onnxscript")

RUN = """
run = { rounds = 1 }
task = { name = "train.py", arguments = "{data}" }
population = { data = "sites" }
"""
COLUMNS = ["age", "crp", "sodium"]

TABLE = """\
import sys
import numpy as np, torch
from fedfleet_script import pooled, rounds

COLUMNS = ["age", "crp", "sodium"]
table = torch.tensor(np.genfromtxt(f"{sys.argv[1]}/rows.csv", delimiter=",", skip_header=1))
X, y = table[:, :3], table[:, 3].float()
fill = pooled("fill", median=X)
scale = pooled("scale", mean_and_std=torch.where(X.isnan(), fill.median, X))
model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))
optimiser = torch.optim.SGD(model.parameters(), 0.5)

def logits(raw):
    return model(((torch.where(raw.isnan(), fill.median, raw) - scale.mean) / scale.scale).float())[:, 0]

def save(path):
    return {"logits": logits, "columns": COLUMNS, "classes": ["well", "ill"]}

for _ in rounds(model, examples=len(X), evaluate=lambda: {"logits": logits(X), "labels": y.long()}, export=save):
    optimiser.zero_grad()
    torch.nn.functional.binary_cross_entropy_with_logits(logits(X), y).backward()
    optimiser.step()
"""

WINDOWS = """\
import sys
import numpy as np, torch
from fedfleet_script import rounds

X = torch.tensor(np.load(f"{sys.argv[1]}/windows.npy"))
model = torch.nn.Conv1d(3, 3, 1)
optimiser = torch.optim.SGD(model.parameters(), 0.1)

def error(windows):
    return 1e-6 * (model(windows) - windows).square().mean((1, 2))

def save(path):
    return {"scores": error, "example": X[0], "classes": ["normal", "alarm"]}

for _ in rounds(model, examples=len(X) - 10, export=save):
    optimiser.zero_grad()
    (1e6 * error(X)).mean().backward()
    optimiser.step()
"""

LINEAR = """\
import sys
import numpy as np, onnx
from onnx import TensorProto, helper, numpy_helper
from fedfleet_script import rounds

X = np.genfromtxt(f"{sys.argv[1]}/rows.csv", delimiter=",", skip_header=1)[:, :3]
model = {"slopes": np.ones(3)}
built = model["slopes"].copy()

def save(path):
    slopes = written = model["slopes"]
    entries = {"columns": ["age", "crp", "sodium"]}
    # CHANGE
    given = helper.make_tensor_value_info("x", TensorProto.FLOAT, [1, 3])
    result = helper.make_tensor_value_info("y", TensorProto.FLOAT, [1])
    nodes, weights = [helper.make_node("MatMul", ["x", "w"], ["y"])], numpy_helper.from_array(written.astype("f4"), "w")
    graph = helper.make_graph(nodes, "linear", [given], [result], [weights], doc_string=str(X[0]))
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    return {"predictions": lambda raw: raw @ slopes, **entries}

for _ in rounds(model, examples=len(X), export=save):
    model["slopes"] += [1.0, 2.0, 3.0]
"""


def write_data(directory, seed, rows=60):
    generator = np.random.default_rng(seed)
    frame = pd.DataFrame(generator.normal([60 + seed, 30, 140], [15, 20, 3], (rows, 3)).round(2), columns=COLUMNS)
    frame = frame.mask(generator.random((rows, 3)) < 0.2).assign(ill=(frame["crp"] > 30).astype(int))
    directory.mkdir(parents=True)
    frame.to_csv(directory / "rows.csv", index=False)
    np.save(directory / "windows.npy", generator.normal(size=(rows, 3, 8)).astype(np.float32))
    return directory


def simulate(directory, source, run=RUN):
    for seed in range(3):
        write_data(directory / "sites" / f"site{seed}", seed)
    write_data(directory / "sample", 40, rows=10)
    fl.simulate(write(directory, {"train.py": source, "run.toml": run}) / "run.toml", directory / "journal")
    return export.from_journal(directory / "journal")


def with_threshold(trained, directory, point):
    with ArrayFile(trained.path) as file:
        save_file(load_file(trained.path), directory / "model.safetensors", {**file.metadata, **point.as_header()})
    return export.TrainedModel(path=directory / "model.safetensors", config=trained.config, epsilon=None, lineage={})


def options(directory, *samples):
    return export.ExportOptions(code=directory, data=tuple(directory / name for name in samples or ["sample"]))


def test_a_table_model_imputes_and_scales_raw_rows_with_the_pooled_values(command, tmp_path):
    trained = simulate(tmp_path, TABLE, RUN + "evaluation.threshold_for = { sensitivity = 0.85 }")
    assert "add --code DIR" in command("model", "export", "journal", "model.onnx")[2]
    assert "add --data DIR" in command("model", "export", "journal", "model.onnx", "--code", ".")[2]
    status, _, err = command("model", "export", "journal", "model.onnx", "--code", ".", "--data", "sample")
    assert status == 0, err

    frame = pd.read_csv(write_data(tmp_path / "new", 7) / "rows.csv")
    frame[["ill", *reversed(COLUMNS)]].to_csv("new.csv", index=False)
    assert command("model", "predict", "model.onnx", "new.csv", "--out", "scores.csv")[0] == 0
    with ArrayFile(trained.path) as file:
        stored = {name: entry["values"] for name, entry in standardisation.of_model(file)["pooled"].items()}
        threshold = of_header(file.metadata).threshold
    weights, raw = load_file(trained.path), frame[COLUMNS].to_numpy()
    scaled = (np.where(np.isnan(raw), stored["fill"]["median"], raw) - stored["scale"]["mean"]) / stored["scale"]["std"]
    logits = np.tanh(scaled @ weights["0.weight"].T + weights["0.bias"]) @ weights["2.weight"][0] + weights["2.bias"]
    scores = pd.read_csv("scores.csv")
    np.testing.assert_allclose(scores["probability_ill"], 1 / (1 + np.exp(-logits)), atol=1e-5)
    assert scores["label"].tolist() == np.where(logits >= threshold, "ill", "well").tolist()
    assert ((logits >= threshold) != (logits > 0)).any()


@pytest.mark.extended
def test_a_category_is_an_index_and_may_not_be_missing_if_the_function_fails_on_that(tmp_path):
    source = TABLE.replace(
        """{"logits": logits, "columns": COLUMNS, "classes": ["well", "ill"]}""",
        """{"predictions": lambda raw: model[0].weight[raw[:, 0].long(), 0] * raw[:, 1],
            "columns": ["ward", "dose"], "categories": {"ward": ["a", "b", "c"]}}""",
    )
    trained = simulate(tmp_path, source)
    predictor = predict.load(export.export(trained, tmp_path / "model.onnx", options(tmp_path)).path)
    found = predictor.predict({"ward": ["c", "a"], "dose": [1, 2]})["value"]
    np.testing.assert_allclose(found, load_file(trained.path)["0.weight"][[2, 0], 0] * [1, 2], rtol=1e-5)
    for ward in (None, "d"):
        with pytest.raises(InputError, match="column ward"):
            predictor.predict({"ward": [ward], "dose": [1]})


@pytest.mark.extended
def test_a_median_of_the_sample_cannot_replace_the_pooled_one(tmp_path):
    trained = simulate(tmp_path, TABLE.replace("raw.isnan(), fill.median", "raw.isnan(), X.nanmedian(0).values"))
    with pytest.raises(InputError, match="depends on the data on this computer"):
        export.export(trained, tmp_path / "model.onnx", options(tmp_path))


@pytest.mark.extended
def test_a_window_model_gives_a_tiny_score_and_an_alarm(tmp_path):
    trained = simulate(tmp_path, WINDOWS)
    windows, weights = np.load(tmp_path / "sites/site0/windows.npy"), load_file(trained.path)
    scores = 1e-6 * np.square(weights["weight"][:, :, 0] @ windows + weights["bias"][:, None] - windows).mean((1, 2))
    point = OperatingPoint(threshold=float(np.median(scores)))
    export.export(with_threshold(trained, tmp_path, point), tmp_path / "pump.onnx", options(tmp_path))

    labels = np.where(scores >= point.threshold, "alarm", "normal").tolist()
    found = predict.load(tmp_path / "pump.onnx").predict(tmp_path / "sites/site0/windows.npy")
    np.testing.assert_allclose(found["score"], scores, rtol=1e-4)
    assert found["label"].tolist() == labels
    tensor = {"name": "input", "datatype": "FP32", "shape": windows.shape, "data": windows.tolist()}
    with running(file=tmp_path / "pump.onnx") as server:
        label, score = server.http.post("/v2/models/pump/infer", json={"inputs": [tensor]}).json()["outputs"]
    assert (label["data"], score["name"]) == (labels, "score")


@pytest.mark.extended
def test_saturated_probabilities_are_exported_unless_the_threshold_is_among_them(tmp_path):
    source = TABLE.replace('{"logits": logits,', '{"probabilities": lambda raw: torch.sigmoid(logits(raw) - 15),')
    trained = simulate(tmp_path, source)
    export.export(trained, tmp_path / "model.onnx", options(tmp_path))
    assert 0 <= predict.load(tmp_path / "model.onnx").predict(tmp_path / "sample/rows.csv")["probability_ill"][0] < 1e-5
    trained = with_threshold(trained, tmp_path, OperatingPoint(threshold=-15.0, probability=3e-7))
    with pytest.raises(InputError, match="differs from the script's model"):
        export.export(trained, tmp_path / "alarm.onnx", options(tmp_path))


@pytest.fixture(scope="module")
def linear(tmp_path_factory):
    directory = tmp_path_factory.mktemp("linear")
    return simulate(directory, LINEAR), directory


@pytest.mark.extended
def test_a_graph_that_the_script_writes_has_the_same_bytes_with_any_sample(linear, tmp_path):
    trained, directory = linear
    first = export.export(trained, tmp_path / "a.onnx", options(directory))
    second = export.export(trained, tmp_path / "b.onnx", options(directory, "sites/site0", "sites/site1"))
    assert first.digest == second.digest
    predictor = predict.load(first.path)
    assert predictor.predict({"sodium": [100], "crp": [10], "age": [1]})["value"] == [432]
    with pytest.raises(InputError, match="crp is empty in row 1"):
        predictor.predict({"sodium": [100], "crp": [None], "age": [1]})


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("written = slopes * 1.001", "the ONNX file differs from the script's model"),
        ("slopes = written = slopes / np.nanmax(X)", "depends on the data on this computer"),
        ("entries['target'] = str(np.nansum(X[0]))", "depends on the data on this computer"),
        ("slopes = written = built", "does not depend on the run's weights"),
        ("entries['colums'] = []", "export.colums"),
        ("return None", "must return one function"),
        ("return {'predictions': lambda raw: raw @ slopes, **entries}", "has not written its ONNX file"),
        ("return {'predictions': lambda raw: raw @ np.ones(2), **entries}", "line 13, failed during the export: Value"),
        ("1 / 0", "train.py, line 13, failed during the export: ZeroDivisionError"),
    ],
)
def test_a_faulty_export_is_refused_and_leaves_the_earlier_file(linear, tmp_path, change, message):
    trained, directory = linear
    write(tmp_path, {"code/train.py": LINEAR.replace("# CHANGE", change), "out/model.onnx": "earlier"})
    with pytest.raises(InputError, match=message):
        export.export(
            trained,
            tmp_path / "out/model.onnx",
            export.ExportOptions(code=tmp_path / "code", data=(directory / "sample",)),
        )
    assert [path.read_text() for path in (tmp_path / "out").iterdir()] == ["earlier"]


@pytest.mark.parametrize("place", ["elsewhere", "project", "sample"])
def test_data_at_a_fixed_path_cannot_reach_the_export(linear, tmp_path, monkeypatch, place):
    trained, directory = linear
    data = directory / "sample" if place == "sample" else write_data(tmp_path / place / "records", 5)
    change = f"slopes = written = slopes / np.load('{data}/windows.npy').max()"
    code = write(tmp_path / "project", {"train.py": LINEAR.replace("# CHANGE", change)})
    monkeypatch.syspath_prepend(code)
    monkeypatch.syspath_prepend(tmp_path / "elsewhere")  # as for the directory of a program that calls the export
    task_paths.installed.cache_clear()
    given = export.ExportOptions(code=code, data=(directory / "sample",))
    with pytest.raises(InputError, match=r"line 13, failed during the export: (Permission|FileNotF).*windows\.npy"):
        export.export(trained, tmp_path / "model.onnx", given)
    assert not (tmp_path / "model.onnx").exists()


def test_a_working_directory_among_the_systems_files_cannot_be_read(tmp_path, monkeypatch):
    monkeypatch.chdir("/usr/share")
    rights = {"interpreter": None, "has_network": False, "has_ranks": False, "with_sources": False}
    with local_confinement.site_access(tmp_path / "project", tmp_path, [], **rights) as access:
        assert "/usr/lib" in access.readable
        assert not {"/usr", "/usr/src", "/usr/share"} & set(access.readable)


def test_a_directory_that_the_user_names_can_be_read(linear, command, tmp_path):
    directory = linear[1]
    change = f"slopes = written = slopes * float(open('{tmp_path}/pretrained/factor').read())"
    write(tmp_path, {"code/train.py": LINEAR.replace("# CHANGE", change), "pretrained/factor": "2"})
    words = ["model", "export", str(directory / "journal"), "m.onnx", "--code=code", f"--data={directory}/sample"]
    assert "--read DIR" in command(*words)[2]
    assert command(*words, "--read", "pretrained")[0] == 0
    assert predict.load("m.onnx").predict({"sodium": [100], "crp": [10], "age": [1]})["value"] == [864]


def test_a_file_of_the_sample_that_cannot_be_altered_cannot_reach_the_export(linear, tmp_path):
    change = "entries['target'] = open(f'{sys.argv[1]}/name.txt').read()"
    write_data(tmp_path / "sample", 5)
    write(tmp_path, {"train.py": LINEAR.replace("# CHANGE", change), "sample/name.txt": "Ada"})
    with pytest.raises(InputError, match=r"with an altered copy of --data.*name\.txt"):
        export.export(linear[0], tmp_path / "model.onnx", options(tmp_path))


def test_without_confinement_the_user_must_allow_all_files(linear, tmp_path, monkeypatch):
    monkeypatch.setattr(centre_confinement, "landlock_abi", lambda: 0)
    trained, directory = linear
    with pytest.raises(InputError, match=r"cannot keep train\.py from .* the kernel does not provide it"):
        export.export(trained, tmp_path / "model.onnx", options(directory))
    everything = dataclasses.replace(options(directory), read=(Path("/"),))
    assert export.export(trained, tmp_path / "model.onnx", everything).path.exists()


def test_a_threshold_for_scores_is_not_applied_to_another_quantity(linear, tmp_path):
    trained = with_threshold(linear[0], tmp_path, OperatingPoint(threshold=2.0, metric="specificity", target=0.9))
    with pytest.raises(InputError, match="threshold is for scores, but the script's export returns predictions"):
        export.export(trained, tmp_path / "model.onnx", options(linear[1]))


def test_a_sample_that_cannot_be_altered_needs_a_second_one(linear, tmp_path):
    write(tmp_path, {"sample/scan.png": ""})
    with pytest.raises(InputError, match="has no table or array"):
        export.export(linear[0], tmp_path / "model.onnx", options(linear[1], tmp_path / "sample"))


KERAS = """\
import os, sys
os.environ["KERAS_BACKEND"] = "torch"
import keras, numpy as np
from fedfleet_script import fit

X = np.load(f"{sys.argv[1]}/windows.npy")[:, 0]
scaler = keras.layers.Normalization()
scaler.adapt(X)
keras.utils.set_random_seed(1)
model = keras.Sequential([keras.Input((8,)), scaler, keras.layers.Dense(1)])
model.compile("sgd", "mse")
fit(model, X, X[:, 0], export=model.save)
"""


@pytest.mark.extended
@pytest.mark.download
def test_a_keras_file_has_the_runs_statistics_and_not_the_samples(command, tmp_path, monkeypatch):
    python = peers.python("keras")
    monkeypatch.setenv("FEDFLEET_ENVIRONMENT_KERAS", str(python))
    trained = simulate(tmp_path, KERAS, RUN.replace('"{data}"', '"{data}", environment = "keras"'))
    status, _, err = command("model", "export", "journal", "model.keras", "--code", ".", "--data", "sample")
    assert status == 0, err
    program = "import keras, numpy; print(keras.saving.load_model('model.keras')(numpy.ones((1, 8))).item())"
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    printed = subprocess.run([python, "-c", program], capture_output=True, text=True, check=True).stdout
    weights = {name.partition(".")[2]: values for name, values in load_file(trained.path).items()}
    expected = (1 - weights["mean"]) / np.sqrt(weights["variance"]) @ weights["kernel"] + weights["bias"]
    assert float(printed) == pytest.approx(expected.item(), abs=1e-5)


PEFT = """\
import peft, torch, transformers
from fedfleet_script import fit

sizes = dict(vocab_size=20, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
base = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes))
model = peft.get_peft_model(base, peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True))
rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(20, (16, 6))]
arguments = transformers.TrainingArguments("out", learning_rate=0.1, use_cpu=True, report_to=[])
fit(transformers.Trainer(model, arguments, train_dataset=rows), export=model.save_pretrained)
"""


@pytest.mark.extended
def test_a_peft_adapter_is_a_directory_with_the_runs_tensors(command, tmp_path):
    pytest.importorskip("peft")
    trained = simulate(tmp_path, PEFT, RUN.replace("{data}", "{site}"))
    status, out, err = command("model", "export", "journal", "adapter", "--code", ".", "--json")
    assert (status, json.loads(out)["path"]) == (0, "adapter"), err
    assert json.loads(Path("adapter/adapter_config.json").read_text())["r"] == 2
    expected = {name.replace(".default", ""): values for name, values in load_file(trained.path).items()}
    np.testing.assert_equal(load_file("adapter/adapter_model.safetensors"), expected)
