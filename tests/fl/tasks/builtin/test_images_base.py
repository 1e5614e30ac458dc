"""The task ``images`` with a pretrained ``base``."""

import dataclasses
import json
import runpy
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch.nn import functional

from fl.config import to_dict
from fl.data.access import DataAccess
from fl.errors import TaskError
from fl.journal.checkpoint import model_path
from fl.protocol.operations import SendIdentical, operation_of
from fl.tasks import Site, TrainingConfig, hub, registry
from fl.tasks.base import assigns_roles
from fl.tasks.builtin.images import Images
from fl.tasks.export.torch_model import export_task
from fl.tasks.trainer.loop import initial_arrays, train
from tests.support.pretrained import pretrained
from tests.support.rounds.working import measuring, serve

CLASSES = ("circle", "square", "triangle")
MEAN, STD = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]]).view(2, 3, 1, 1)
TINY = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "image_size": 32, "patch_size": 8}
CONFIGS = {"resnet": {"embedding_size": 8, "hidden_sizes": [8], "depths": [1]}, "vit": TINY, "dinov2": TINY}


def save(folder, kind="resnet"):
    config = transformers.AutoConfig.for_model(kind, **CONFIGS[kind])
    model = transformers.AutoModelForImageClassification.from_config(config).eval()
    model.save_pretrained(folder)
    scale = {"image_mean": MEAN.flatten().tolist(), "image_std": STD.flatten().tolist()}
    (folder / "preprocessor_config.json").write_text(json.dumps(scale))
    return model


@pytest.mark.parametrize(("kind", "channels"), [("resnet", 1), ("vit", 3), ("dinov2", 3)])
def test_with_its_original_head_the_base_gives_its_original_logits(tmp_path, kind, channels):
    original, pixels = save(tmp_path, kind), torch.rand(2, channels, 16, 16)
    model = Images(base=tmp_path, classes=CLASSES, size=16, channels=channels).model().train()
    assert model(pixels).shape == (2, 3)
    model.head = original.classifier
    options = {"interpolate_pos_encoding": True} if kind == "vit" else {}
    expected = original((pixels.expand(2, 3, 16, 16) - MEAN) / STD, **options).logits
    torch.testing.assert_close(model(2 * pixels - 1), expected)


@pytest.mark.extended
@pytest.mark.download
def test_a_timm_resnet_computes_the_network_of_he_et_al():
    folder = pretrained("timm/resnet18.a1_in1k")
    weights, pixels = load_file(folder / "model.safetensors"), torch.rand(2, 3, 48, 48)

    def layer(x, conv, norm, stride=1):
        kernel = weights[f"{conv}.weight"]
        statistics = (weights[f"{norm}.{name}"] for name in ("running_mean", "running_var", "weight", "bias"))
        return functional.batch_norm(functional.conv2d(x, kernel, None, stride, kernel.shape[-1] // 2), *statistics)

    x = functional.max_pool2d(layer((pixels - MEAN) / STD, "conv1", "bn1", 2).relu(), 3, 2, 1)
    for block in (f"layer{stage}.{number}." for stage in "1234" for number in "01"):
        halves = block + "downsample.0.weight" in weights
        inner = layer(x, block + "conv1", block + "bn1", 1 + halves).relu()
        shortcut = layer(x, block + "downsample.0", block + "downsample.1", 2) if halves else x
        x = (layer(inner, block + "conv2", block + "bn2") + shortcut).relu()
    model = Images(base=folder, classes=CLASSES).model()
    torch.testing.assert_close(model(2 * pixels - 1), model.head(x.mean((2, 3))))


@pytest.mark.parametrize("fine_tune", [None, True])
def test_only_fine_tuning_uploads_the_base(tmp_path, fine_tune):
    save(tmp_path)
    runpy.run_path(str(Path(__file__).parents[4] / "examples/backbone/make_images.py"))["main"](tmp_path)
    task = Images(base=tmp_path, classes=CLASSES, size=16, fine_tune=fine_tune)
    site, training = Site("ulm", tmp_path / "shapes"), TrainingConfig(device="cpu", max_batches=1)
    update = train(task, initial_arrays(task, 1), site, training, seed=1).update
    assert all(it.any() for it in update.values() if it.size)
    sent = {name.partition(".")[0] for name, it in update.items() if it.size}
    assert sent == ({"head", "backbone"} if fine_tune else {"head"})


@pytest.mark.parametrize("fine_tune", [False, True])
def test_a_masked_run_gets_the_sites_base_unchanged_and_only_through_a_comparison(tmp_path, fine_tune):
    original = save(tmp_path / "base").resnet.state_dict()
    runpy.run_path(str(Path(__file__).parents[4] / "examples/backbone/make_images.py"))["main"](tmp_path)
    task = {"name": "images", "base": str(tmp_path / "base"), "classes": CLASSES, "size": 16, "fine_tune": fine_tune}
    tables = {"task": task, "run": {"rounds": 1}, "training": {"max_batches": 1}, "evaluation": {"sites_every": 0}}
    config, sites, credentials = measuring(tmp_path, tables, dict.fromkeys("abc", tmp_path / "shapes"), secure=True)
    assert serve(tmp_path / "run", config, sites, credentials).status == "completed"
    model = load_file(model_path(tmp_path / "run", 0))
    kernels = {name: tensor for name, tensor in original.items() if tensor.dim() == 4}
    assert kernels
    for name, tensor in kernels.items():
        are_equal = [torch.equal(model[key], tensor) for key in model if key.endswith(name)]
        assert are_equal == ([True] if fine_tune else [])  # a frozen base stays at the sites
    assert {type(operation_of(reply.request)) for reply in sites.seen if reply.arrays} == {SendIdentical}


@pytest.mark.extended
def test_the_export_passes_its_verification_and_needs_the_base(tmp_path):
    save(tmp_path)
    task = Images(base=tmp_path, classes=CLASSES, size=16, channels=1)
    assert export_task(
        task, initial_arrays(task, 1), tmp_path / "m.onnx", name="images", lineage={}
    ).is_preprocessing_verified
    with pytest.raises(TaskError, match="no folder"):
        dataclasses.replace(task, base=tmp_path / "elsewhere").check_export()


@pytest.mark.parametrize(
    ("file", "change", "message"),
    [
        ("config.json", {"model_type": "bert"}, "not an image classification model"),
        ("config.json", {"depths": [2]}, "lacks the weights"),
        ("preprocessor_config.json", {"do_flip_channel_order": True}, "do_flip_channel_order"),
    ],
)
def test_an_unusable_base_is_refused(tmp_path, file, change, message):
    save(tmp_path)
    (tmp_path / file).write_text(json.dumps(json.loads((tmp_path / file).read_text()) | change))
    with pytest.raises(TaskError, match=message):
        Images(base=tmp_path, classes=CLASSES).model()


@pytest.mark.parametrize("confines_bases", [True, False])
def test_the_owner_declares_the_directory_of_the_base(tmp_path, confines_bases):
    task = Images(base=tmp_path / "models/resnet", classes=CLASSES, fine_tune=not confines_bases)
    access = DataAccess(is_confined=True, confines_bases=confines_bases)
    with pytest.raises(TaskError, match="owner has declared"):
        task.check_access(Site("ulm", tmp_path / "data", access=access))
    access = dataclasses.replace(access, model_dirs=(str(tmp_path / "models"),))
    task.check_access(Site("ulm", tmp_path / "data", access=access))


def test_a_base_changes_only_the_tasks_that_use_it(tmp_path):
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Released(Images):
        base: int = 16

    assert hub.model_names({"name": "images", "base": "org/model"}, tmp_path) == {"base": "org/model"}
    assert [registry.create("images", it).size for it in ({}, {"base": "b"}, {"base": "b", "size": 32})] == [
        32,
        224,
        32,
    ]
    assert not {"base", "fine_tune"} & to_dict(Images()).keys()
    for task in Images(classes=CLASSES), Released(classes=CLASSES):
        assert (task.size, assigns_roles(task), type(task.model())) == (32, False, torch.nn.Sequential)
