"""Pretrained weights, saved as researchers save them, become a run's initial model."""

import argparse
import collections
import os
import pathlib
import time

import numpy as np
import pytest
import safetensors.torch
import torch
from torch import nn

import fl
from fl.errors import ConfigError, StorageError
from fl.journal.checkpoint import model_path
from fl.runfile import RunConfig
from fl.tasks import registry
from fl.tasks.trainer import parameters
from fl.tasks.weights import weight_files


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDFLEET_CACHE", str(tmp_path / "cache"))
    return tmp_path / "weights.pt"


def network():
    """With a batch counter, tied weights, a tensor that is not contiguous, a scalar and an empty tensor."""
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3))
    model[0].weight = model[2].weight = nn.Parameter(torch.randn(3, 3).T)
    model.scale = nn.Parameter(torch.randn(()))
    model.register_buffer("empty", torch.empty(0))
    return model


def training_checkpoint(model):
    optimiser = torch.optim.Adam(model.parameters())
    model(torch.randn(4, 3)).sum().backward()
    optimiser.step()
    return {
        "model_state_dict": model.state_dict(),
        "optimizer": optimiser.state_dict(),
        "loss": torch.tensor(0.1),
        "best": np.float64(0.9),
        "curve": np.arange(3.0),
        "args": argparse.Namespace(data=pathlib.Path("private-directory")),
    }


def prefixed(model, prefix):
    return model.state_dict(prefix=prefix)


SAVERS = {
    "plain": lambda model, file: torch.save(model.state_dict(), file),
    "parameters": lambda model, file: torch.save(model.state_dict(keep_vars=True), file),
    "legacy": lambda model, file: torch.save(model.state_dict(), file, _use_new_zipfile_serialization=False),
    "nested": lambda model, file: torch.save({"epoch": 3, "state_dict": model.state_dict()}, file),
    "own key": lambda model, file: torch.save({"best": {"unet": model.state_dict()}}, file),
    "training": lambda model, file: torch.save(training_checkpoint(model), file),
    "parallel": lambda model, file: torch.save(nn.DataParallel(model).state_dict(), file),
    "compiled": lambda model, file: torch.save(prefixed(model, "_orig_mod.module."), file),
    "bfloat16": lambda model, file: torch.save(model.bfloat16().state_dict(), file),
    "float64": lambda model, file: torch.save(model.double().state_dict(), file),
    "safetensors": lambda model, file: safetensors.torch.save_file(
        {name: tensor.clone().contiguous() for name, tensor in model.half().state_dict().items()}, file
    ),
}


@pytest.mark.parametrize("form", SAVERS)
def test_a_new_model_gets_exactly_the_saved_weights(file, form, capsys):
    saved = network()
    SAVERS[form](saved, file)
    assert weight_files.needs_conversion(file)
    converted = weight_files.converted(file)
    loaded = network()
    parameters.set(loaded, {name: tensor.numpy() for name, tensor in safetensors.torch.load_file(converted).items()})
    for name, tensor in saved.state_dict().items():
        assert not tensor.is_floating_point() or torch.equal(loaded.state_dict()[name], tensor.float())
    assert b"private-directory" not in converted.read_bytes()
    assert weight_files.converted(converted) == converted
    printed = capsys.readouterr().err
    assert "best.unet" in printed if form == "own key" else not printed


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (nn.Linear(1, 1), "holds no state dictionary"),
        ({"model": nn.Linear(1, 1), "loss": torch.ones(())}, "holds no state dictionary"),
        (torch.ones(2), "holds no state dictionary"),
        ({"teacher": {"w": torch.ones(1)}, "student": {"w": torch.ones(1)}}, "several .*teacher.*student"),
        ({"w": torch.ones(1, dtype=torch.complex64)}, "the tensor w, which is complex"),
        ({"w": torch.ones(1, device="meta")}, "without data"),
        ({"model": {"w": torch.ones(1)}, "log": collections.defaultdict(list, a=[1])}, "weights_only=True"),
        (b"PK\3\4 truncated", "is damaged"),
        (b"version https://git-lfs.github.com/spec/v1", "is neither"),
        (b"", "is neither"),
    ],
)
def test_other_content_is_refused_and_nothing_is_written(file, content, problem):
    if isinstance(content, bytes):
        file.write_bytes(content)
    else:
        torch.save(content, file)
    with pytest.raises(ConfigError, match=rf"run\.initial_model: .*weights\.pt .*{problem}"):
        weight_files.converted(file)
    assert list(file.parent.iterdir()) == [file]


def test_a_function_that_a_checkpoint_names_is_not_called(file):
    marker = file.with_name("called.npy")

    class Call:
        def __reduce__(self):
            return np.save, (str(marker), 1)

    torch.save({"model": {"w": torch.ones(1)}, "other": Call()}, file)
    allowed = set(torch.serialization.get_safe_globals())
    assert list(safetensors.torch.load_file(weight_files.converted(file))) == ["w"]
    assert not marker.exists()
    assert set(torch.serialization.get_safe_globals()) == allowed


def test_what_is_left_out_is_reported_also_from_the_cache(file, capsys):
    integers = {"steps": torch.tensor(7), "prime": torch.tensor(2**31 - 1), "position_ids": torch.arange(2)}
    torch.save({"ema": {"w": torch.zeros(1)}, "model": {"w": torch.ones(1), **integers}}, file)
    for _ in range(2):
        assert safetensors.torch.load_file(weight_files.converted(file)) == {"w": 1, "steps": 7}
        printed = " ".join(capsys.readouterr().err.split())
        assert "the run uses model" in printed
        assert "integers above 2**24 (prime)" in printed


def test_a_changed_file_or_a_truncated_conversion_is_converted_again(file):
    for value in (1.0, 2.0, 2.0):
        torch.save({"w": torch.tensor([value])}, file)
        converted = weight_files.converted(file)
        assert safetensors.torch.load_file(converted) == {"w": value}
        converted.write_bytes(converted.read_bytes()[:-1])


def test_a_cache_that_cannot_be_written_names_its_variable(file):
    torch.save({"w": torch.ones(1)}, file)
    file.with_name("cache").touch()
    with pytest.raises(StorageError) as caught:
        weight_files.converted(file)
    assert "FEDFLEET_CACHE" in caught.value.hint


def test_a_safetensors_file_whose_length_looks_like_a_pickle_is_none(file):
    file.write_bytes((0x280).to_bytes(8, "little") + b"{}".ljust(0x280))
    assert not weight_files.is_pickle(file)


@pytest.mark.parametrize("form", [dict, RunConfig.from_dict])
def test_a_simulation_starts_from_a_state_dictionary_with_the_usual_split(file, form):
    weights = registry.create("digits", {}).model().state_dict()
    torch.save({"state_dict": weights}, file)
    tables = {"task": {"name": "digits"}, "run": {"rounds": 1, "initial_model": str(file)}}
    run = fl.simulate(form(tables), file.with_name("run"), sites=2)
    initial = safetensors.torch.load_file(model_path(file.with_name("run"), 0))
    torch.testing.assert_close(initial, dict(weights), rtol=0, atol=0)
    assert run.split == "hash"
    assert not run.warnings


def test_cache_entries_expire_90_days_after_their_last_use(file):
    def convert(value):
        torch.save({"w": torch.tensor([value])}, file)
        return weight_files.converted(file)

    unused, recent, reused = map(convert, (1.0, 2.0, 3.0))
    foreign = unused.with_name("mine.safetensors")
    foreign.touch()
    interrupted = unused.with_name("tmpab_12xyz")
    interrupted.mkdir()
    for path in (unused, recent, reused, foreign, interrupted):
        used_s = time.time() - 86_400 * (89 if path == recent else 91)
        os.utime(path, (used_s, used_s))
    assert weight_files.converted(file) == reused
    new = convert(4.0)
    assert set(new.parent.iterdir()) == {recent, reused, foreign, new}
