"""Models that fedfleet was not designed for give the results of plain PyTorch, through the public API."""

import functools
import multiprocessing
import os
import signal

import numpy as np
import onnxruntime
import pytest
import torch
from torch.utils._pytree import tree_leaves, tree_map

import fl
from fl.errors import TaskError
from fl.journal.event_log import load_state
from tests.support import zoo_reference as reference
from tests.support.zoo import SIZES, ZOO

pytestmark = pytest.mark.parametrize("name", ZOO)

REFUSED = {
    "resnet": r"stem.1 \(BatchNorm2d\) mixes records",
    "tied": "encoder.weight and decoder.weight share",
    "lstm": "the collate function pad",
}


@pytest.fixture(autouse=True)
def one_thread():
    """A fork cannot use its parent's thread pool."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def simulate(name, directory, overrides=None, rounds=reference.ROUNDS, **options):
    overrides = reference.SETTINGS | (overrides or {})
    return fl.simulate(ZOO[name].task(), directory, sites=len(SIZES), rounds=rounds, overrides=overrides, **options)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return functools.cache(lambda name: simulate(name, tmp_path_factory.mktemp(name) / "run"))


@pytest.mark.extended
def test_the_model_and_its_loss_are_those_of_plain_fedavg(name, plain):
    reference.assert_matches(name, plain(name).model())
    losses = [reference.loss_of(name, reference.fedavg(name), reference.held_out(name, it)).item() for it in SIZES]
    assert plain(name).metrics["loss"] == pytest.approx(np.average(losses, weights=list(SIZES.values())), rel=1e-4)


@pytest.mark.extended
def test_secure_aggregation_only_rounds_the_model(name, tmp_path):
    result = simulate(name, tmp_path / "run", {"secagg.clip": 2.0})  # the regression's first update exceeds 1
    reference.assert_matches(name, result.model(), is_secure=True)
    assert load_state(tmp_path / "run").round(1).sum.num_examples == sum(SIZES.values())


@pytest.mark.extended
def test_a_killed_run_resumes_to_the_same_model(name, tmp_path):
    def kill(progress):
        if progress.round == 1:
            os.kill(os.getpid(), signal.SIGKILL)

    child = multiprocessing.get_context("fork").Process(target=lambda: simulate(name, tmp_path / "run", progress=kill))
    child.start()
    child.join()
    assert (child.exitcode, load_state(tmp_path / "run").committed_rounds) == (-signal.SIGKILL, 1)
    reference.assert_matches(name, simulate(name, tmp_path / "run").model())


@pytest.mark.extended
def test_the_export_predicts_as_the_reference_model_does(name, plain, tmp_path):
    inputs = reference.inputs_of(reference.held_out(name))
    plain(name).export(tmp_path / "model.onnx", example=tree_map(lambda it: it[0], inputs))
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    feed = {it.name: tensor.numpy() for it, tensor in zip(session.get_inputs(), tree_leaves(inputs), strict=True)}
    (found,), (expected,) = session.run(None, feed), tree_leaves(reference.call(reference.fedavg(name), inputs))
    np.testing.assert_allclose(found, expected.squeeze(-1).detach().numpy(), atol=1e-5)  # one column has no axis


@pytest.mark.extended
def test_a_private_run_trains_or_is_refused_before_it_starts(name, tmp_path):
    private = {
        "secagg": {},
        "privacy": {"epsilon": 50.0, "clip": 0.01},
        "strategy.name": "fedavg",
        "training.epochs": 1,
    }
    if name in REFUSED:
        with pytest.raises(TaskError, match=REFUSED[name]):
            simulate(name, tmp_path / "run", private)
        assert not (tmp_path / "run").exists()
        return
    trained, initial = simulate(name, tmp_path / "run", private, rounds=1).model(), reference.fedavg(name, 0)
    assert 0 < load_state(tmp_path / "run").round(1).committed.metrics["epsilon"] <= 50

    flat, clipped = torch.nn.utils.parameters_to_vector, []
    for site in SIZES:
        for record in torch.utils.data.DataLoader(ZOO[name].data(site), collate_fn=ZOO[name].collate):
            loss = reference.loss_of(name, initial, record)
            parts = torch.autograd.grad(loss, list(initial.parameters()), materialize_grads=True)
            gradient = torch.cat([part.to_dense().flatten() for part in parts])
            clipped.append(gradient / gradient.norm().clamp(min=0.01))
    step, expected = (
        flat(initial.parameters()) - flat(trained.parameters()),
        reference.RATE * sum(clipped) / len(clipped),
    )
    # The projection on the step of DP-SGD without noise would be near 0 if the run had added only noise.
    assert (step @ expected / (expected @ expected)).item() == pytest.approx(1, abs=0.25)
