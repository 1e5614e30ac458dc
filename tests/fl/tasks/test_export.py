"""Exported models, compared with NumPy and with the tasks' own evaluation on data that the export has never seen."""

import dataclasses
import hashlib
import sys
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")
onnx = pytest.importorskip("onnx")
pytest.importorskip("onnxscript")

from torch import nn  # noqa: E402
from torch.utils.data import TensorDataset  # noqa: E402

from fl import Tabular, Task, predict  # noqa: E402
from fl.errors import InputError, TaskError  # noqa: E402
from fl.tasks import Input, ServingModule, create, load_model  # noqa: E402
from fl.tasks.export import onnx_graph  # noqa: E402
from fl.tasks.export.torch_model import export_task  # noqa: E402
from fl.tasks.trainer.loop import initial_arrays  # noqa: E402

TABLE = {
    "target": "ill",
    "columns": ["age", "ward", "seen", "fever", "stamp"],
    "categories": {"ward": ["surgery", 7]},
    "dates": {"seen": "2024-01-01"},
    "yes_no": ["fever"],
    "scale": {"age": [50, 20], "seen": [30, 10], "stamp": [1.7e9, 30]},
    "shares": {"ward": [0.5, 0.3, 0.2], "fever": [0.25]},
    "missing": "mean",
    "missing_values": {"age": [-999]},
    "group": "patient",
    "hidden": [],
}
REQUEST = {
    "age": [70, -999, 1e6],
    "ward": ["Surgery ", None, "lobby"],
    "seen": ["2024-02-10T12:00:00", None, "2024-01-01"],
    "fever": ["ja", None, False],
    "stamp": [1.7e9 + 3, None, 1.7e9],
}
FEATURES = [[1, 1, 0, 0, 1.05, 1, 0.1], [0, 0.5, 0.3, 0.2, 0, 0.25, 0], [100, 0, 0, 1, -3, 0, 0]]


def trained(task):
    generator = np.random.default_rng(0)
    return {
        name: values + generator.normal(0, 0.05, values.shape).astype(np.float32)
        for name, values in initial_arrays(task, 1).items()
    }


def exported(task, folder, name="model.onnx"):
    return export_task(task, trained(task), folder / name, name="test", lineage={"epsilon": None})


def run(path, columns):
    predictor = predict.load(path)
    return predictor.run(predictor.encode(columns))


def evaluated(task):
    inputs = torch.stack([inputs for inputs, _ in task.centre_data()])
    with torch.no_grad():
        return load_model(task, trained(task)).float().eval()(inputs).softmax(1).numpy()


def test_a_table_is_imputed_scaled_clipped_and_encoded_in_the_graph(tmp_path):
    task = create("tabular", TABLE | {"classes": ["no", "yes", "maybe"]})
    found, arrays = run(exported(task, tmp_path).path, REQUEST), trained(task)
    odds = np.exp(FEATURES @ arrays["0.weight"].T + arrays["0.bias"])
    np.testing.assert_allclose(found["probabilities"], odds / odds.sum(1, keepdims=True), atol=1e-6)
    assert list(found["label"]) == [task.classes[index] for index in odds.argmax(1)]


def test_a_regression_predicts_in_the_unit_of_its_target(tmp_path):
    task = create("tabular", TABLE | {"target_mean": 1e9 + 0.25, "target_std": 12.5})
    found, arrays = run(exported(task, tmp_path).path, REQUEST), trained(task)
    scaled = (FEATURES @ arrays["0.weight"].T + arrays["0.bias"])[:, 0]
    np.testing.assert_allclose(found["value"] - 1e9, scaled * 12.5 + 0.25, atol=1e-3)


def test_columns_may_have_the_names_of_the_graphs_own_values(tmp_path):
    names = ["value", "linear", "_stack", "größe (cm)", "inputs_0"]
    task = create("tabular", {"target": "y", "columns": names, "scale": {name: [0, 1] for name in names}, "hidden": []})
    found = run(exported(task, tmp_path).path, dict(zip(names, np.eye(5), strict=True)))
    np.testing.assert_allclose(found["value"], trained(task)["0.weight"][0] + trained(task)["0.bias"], atol=1e-6)


@pytest.mark.extended
def test_the_file_is_repeatable_valid_and_has_no_local_path(tmp_path):
    task = create("tabular", TABLE | {"classes": [0, 1], "path": str(tmp_path / "all.csv"), "hidden": [4]})
    first, second = exported(task, tmp_path, "a.onnx"), exported(task, tmp_path, "b.onnx")
    content = first.path.read_bytes()
    assert first.digest == second.digest == hashlib.sha256(content).hexdigest()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a.onnx", "b.onnx"]
    onnx.checker.check_model(content, full_check=True)
    assert not [text for text in (str(tmp_path), sys.prefix, ".py") if text.encode() in content]


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"network": "linear", "centred": True}])
def test_digits_are_scored_as_at_the_centre(tmp_path, options):
    task = create("digits", options)
    images = create("digits", {}).centre_data()[:][0][:, 0].numpy() * 16
    found = run(exported(task, tmp_path).path, {"images": images})
    np.testing.assert_allclose(found["probabilities"], evaluated(task), atol=1e-5)


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"channels": 1, "window": [0, 4095], "ground": "white", "group": "folder"}])
def test_images_are_scored_as_at_the_centre(tmp_path, options):
    from PIL import Image

    generator, files = np.random.default_rng(1), []
    for label, pixels in (
        ("cat", generator.integers(0, 256, (30, 50, 4), np.uint8)),
        ("dog", generator.integers(0, 4096, (40, 20), np.uint16)),
    ):
        files.append(tmp_path / "images" / label / f"owner-of-{label}" / "a.png")
        files[-1].parent.mkdir(parents=True)
        Image.fromarray(pixels).save(files[-1])
    folder = str(tmp_path / "images")
    task = create("images", {"path": folder, "centre": folder, "size": 16, "width": 8, **options})
    result = exported(task, tmp_path)
    found = run(result.path, {"image": [file.read_bytes() for file in files]})
    assert result.manifest.classes == ("cat", "dog")
    np.testing.assert_allclose(found["probabilities"], evaluated(task), atol=1e-5)


@pytest.mark.parametrize(("kind", "dtype"), [("Bert", "float32"), ("Llama", "bfloat16")])
@pytest.mark.extended
def test_texts_are_scored_as_at_the_centre_with_merged_adapters(tmp_path, kind, dtype):
    hf, tokenizers = pytest.importorskip("transformers"), pytest.importorskip("tokenizers")
    vocabulary = {word: n for n, word in enumerate(["<unk>", "</s>", "The", "café", "is", "open", "but", "not"])}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<unk>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    sizes = {"vocab_size": 8, "hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"intermediate_size": 32, "max_position_embeddings": 16, "initializer_range": 0.2}
    torch.manual_seed(1)
    getattr(hf, f"{kind}Model")(getattr(hf, f"{kind}Config")(**sizes)).save_pretrained(tmp_path / "base")
    hf.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>").save_pretrained(tmp_path / "base")
    texts = ["open", "The cafe\u0301 is not open", "but not " * 20]
    (tmp_path / "notes.csv").write_text("note,label\n" + "".join(f"{text},a\n" for text in texts))
    options = {"base": "base", "centre": "notes.csv", "text": "note", "classes": ["a", "b"], "max_tokens": 12}
    task = create("text", options | {"dtype": dtype})
    task = dataclasses.replace(task, base=tmp_path / "base", centre=tmp_path / "notes.csv")
    result = exported(task, tmp_path)
    np.testing.assert_allclose(run(result.path, {"note": texts})["probabilities"], evaluated(task), atol=1e-5)
    content = result.path.read_bytes()
    assert b"lora_" not in content
    assert str(tmp_path).encode() not in content


class Scaled(nn.Module):
    def __init__(self, model, preprocessing):
        super().__init__()
        self.model, self.preprocessing = model, preprocessing

    def forward(self, signs):
        if self.preprocessing == "branch" and signs.sum() > -1e9:
            return self.model(signs / 10)
        return self.model({"none": signs, "batch": signs - signs.mean(0)}.get(self.preprocessing, signs / 10))


@dataclasses.dataclass(frozen=True)
class Wards(Task):
    preprocessing: str = "right"
    classes: tuple[str, ...] = ("a", "b")
    has_examples: bool = True

    def model(self):
        return nn.Sequential(nn.Linear(3, 4).requires_grad_(False), nn.Dropout(), nn.Linear(4, 2))

    def train_data(self, site):
        raise AssertionError("the export must not read a site's data")

    evaluation_data = train_data

    def serving_module(self, model):
        signs = torch.arange(15.0).reshape(5, 3)
        examples = {"signs": signs.numpy()}, TensorDataset(signs / 10, torch.zeros(5, dtype=torch.int64))
        return ServingModule(
            module=Scaled(model, self.preprocessing),
            inputs=(Input(name="signs", kind="tensor", shape=(3,), dtype="float32"),),
            classes=self.classes,
            examples=(lambda directory: examples) if self.has_examples else None,
        )


@pytest.mark.extended
@pytest.mark.parametrize("has_examples", [True, False])
def test_a_custom_task_with_a_frozen_layer_exports_through_its_serving_module(tmp_path, has_examples):
    task = Wards(has_examples=has_examples)
    result = exported(task, tmp_path)
    expected = load_model(task, trained(task)).eval()(torch.tensor([[0.3, -1, 2]])).softmax(1).detach()
    np.testing.assert_allclose(run(result.path, {"signs": [[3, -10, 20]]})["probabilities"], expected, atol=1e-6)
    assert result.is_preprocessing_verified == has_examples


@dataclasses.dataclass(frozen=True, kw_only=True)
class Doubled(Tabular):
    def evaluation_data(self, site):
        inputs, targets = super().evaluation_data(site).tensors
        return TensorDataset(2 * inputs, targets)


@pytest.mark.parametrize(
    ("task", "message"),
    [
        (Wards("none"), "the serving module differs from the task's evaluation"),
        (Doubled(target="y", columns=("x",), scale={"x": [0, 1]}), "differs from the task's evaluation"),
        (Wards("batch", has_examples=False), "self-test|on its own differs"),
        (Wards("branch"), "torch cannot export the model"),
        (Wards(classes=("a", "b", "c")), r"has the shape \[5, 2\], but must be \[5, 3\]"),
    ],
)
def test_a_module_that_disagrees_with_evaluation_is_refused_and_nothing_is_written(tmp_path, task, message):
    (tmp_path / "model.onnx").write_text("the previous model")
    with pytest.raises(InputError, match=message) as caught:
        exported(task, tmp_path)
    assert "\n" not in caught.value.message
    assert [path.read_text() for path in tmp_path.iterdir()] == ["the previous model"]


def test_a_diverged_model_is_refused(tmp_path):
    arrays = trained(Wards()) | {"2.bias": np.full(2, np.nan, np.float32)}
    with pytest.raises(TaskError, match="outputs are not finite"):
        export_task(Wards(), arrays, tmp_path / "model.onnx", name="test", lineage={})


def test_a_model_above_two_gigabytes_is_refused_before_tracing():
    module = nn.Linear(30_000, 20_000, device="meta")
    with pytest.raises(TaskError, match=r"it has 2\.40 GB"):
        onnx_graph.trace_module(module, {"x": np.zeros((2, 30_000), np.float32)}, {"x": [0]}, ["value"], stack=False)


@pytest.mark.parametrize(
    ("name", "options", "message", "hint"),
    [
        ("tabular", TABLE | {"scale": {"age": [0, 1]}}, "standardised seen, stamp with", 'data.scale = "all"'),
        ("tabular", TABLE | {"shares": {"fever": [0.5]}}, "imputed ward with", 'data.scale = "all"'),
        ("text", {"base": str(Path(__file__).parent)}, "text generation", "fl model download"),
        ("text", {"base": "/no/base", "classes": [0, 1]}, "no folder /no/base", "--base"),
        ("images", {"path": "/no/images"}, "task.classes is not set", "this folder"),
    ],
)
def test_a_model_that_cannot_be_exported_is_refused_with_the_fix(name, options, message, hint):
    with pytest.raises(TaskError, match=message) as caught:
        create(name, options).check_export()
    assert hint in caught.value.hint
