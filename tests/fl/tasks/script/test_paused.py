"""Scripts that 0.5.0 paused after the first of three rounds continue.

``vectors/paused-fits.tar.xz`` has, for each: the script, the site's store, the global model, and the model in which
that release ended the run without a pause. That release's own worker wrote them. Never change the archive.
"""

import sys
import tarfile
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from fl.protocol.operations import Evaluate, Train
from tests.fl.tasks.script.test_trainer import by_hand, make_site  # noqa: F401  # a fixture
from tests.support import peers

# ruff: noqa: F811

ARCHIVE = Path(__file__).parents[3] / "vectors/paused-fits.tar.xz"
slow = pytest.mark.extended


def resume(make_site, monkeypatch, folder, name):
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(folder, filter="data")
    stored = folder / name
    monkeypatch.setenv("FEDFLEET_ENVIRONMENT_OWN", str(peers.python("keras")) if name == "keras" else sys.executable)
    site = make_site((stored / "train.py").read_text(), environment="own")
    for file in stored.glob("state/*/*"):
        site.worker.store.write(file.relative_to(stored / "state").as_posix(), [file.read_bytes()])
    model = load_file(stored / "paused.safetensors")
    for number in (2, 3):
        assert site.succeed(Evaluate(), model, number=number).num_examples == 5
        update = site.succeed(Train(), model, number=number).arrays
        model = {name: model[name] + update[name] for name in model}
        site.processes.close()
    return site, model


@pytest.mark.parametrize(
    "name",
    [
        "torch",
        *(pytest.param(name, marks=slow) for name in ("transformers", "peft", "lightning", "lightning-steps")),
        pytest.param("keras", marks=[slow, pytest.mark.download]),
    ],
)
def test_the_run_ends_in_the_model_of_its_twin(make_site, monkeypatch, tmp_path_factory, name):
    """The Lightning script has early stopping, and the model of the PEFT run lacks its batch statistics."""
    folder = tmp_path_factory.mktemp("paused")
    _, model = resume(make_site, monkeypatch, folder, name)
    twin = load_file(folder / name / "twin.safetensors")
    assert model.keys() == twin.keys()
    for key, array in twin.items():
        np.testing.assert_allclose(model[key], array, atol=1e-5, err_msg=key)


@slow
def test_a_run_by_steps_ends_as_the_script_alone(make_site, monkeypatch, tmp_path_factory):
    site, model = resume(make_site, monkeypatch, tmp_path_factory.mktemp("paused"), "transformers-steps")
    by_hand(site)
    with np.load(site.directory / "alone.npz") as alone:
        assert sorted(float(array.sum()) for array in model.values()) == pytest.approx(
            sorted(float(array.sum()) for array in alone.values()), abs=1e-4
        )
