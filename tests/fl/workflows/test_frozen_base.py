"""Runs whose model has a frozen part."""

import dataclasses
import operator

import numpy as np
import pytest
from safetensors.torch import load_file

from fl.arrays import ArrayFile
from fl.journal.checkpoint import model_path
from fl.system.files.digests import is_intact
from fl.tasks import load_model
from fl.tasks.builtin.digits import Digits
from fl.tasks.trainer import parameters
from fl.tasks.weights.frozen import base_of
from fl.workflows import complete_model
from tests.support.rounds.hospitals import answer
from tests.support.rounds.killed import Killed
from tests.support.rounds.working import measuring, serve


@dataclasses.dataclass(frozen=True)
class Head(Digits):
    changed: float = 0.0

    def model(self):
        model = super().model()
        next(model.parameters()).requires_grad_(False).view(-1)[7] += self.changed
        return model


def trained(directory, *, secure=False, damaged="", strategy="fedavg", task=Head, **run):
    tables = {"run": {"rounds": 2, **run}, "task": {"name": "digits"}, "training": {"max_batches": 2}}
    tables |= {"strategy": {"name": strategy}, "round": {"quorum": 3}}
    config, sites, credentials = measuring(directory, tables, dict.fromkeys("abcde"), secure=secure)
    for name, worker in sites.workers.items():
        sites.workers[name] = dataclasses.replace(worker, task=task(network="mlp", changed=1e-4 * (name == damaged)))
    return serve(directory / "run", config, sites, credentials), model_path(directory / "run", 2)


def whole(path):
    return parameters.get(load_model(Head(network="mlp"), path))


@pytest.mark.parametrize("strategy", ["fedavg", "fedadam", "flwr.serverapp.strategy:FedAvg"])
def test_less_is_uploaded_and_the_model_is_the_same(tmp_path, strategy):
    lean, part = trained(tmp_path / "lean", strategy=strategy)
    full, everything = trained(tmp_path / "full", strategy=strategy, send_frozen=True)
    assert 4 * (full.initialised.parameters - lean.initialised.parameters) == lean.initialised.base_bytes > 0
    assert not full.initialised.base
    for ours, theirs in zip(whole(part).values(), whole(everything).values(), strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-6 * (":" in strategy))  # Flower averages frozen ones


@pytest.mark.parametrize(("damaged", "secure"), [("a", False), ("e", False), ("b", True)])
def test_the_site_with_a_changed_weight_is_excluded_even_if_it_was_asked_first(tmp_path, damaged, secure):
    state, _ = trained(tmp_path, damaged=damaged, secure=secure)
    assert set(state.round(2).closed.survivors) == set("abcde") - {damaged}
    failure = state.round(1).failed[damaged]
    assert failure.code == "other_base"
    assert state.initialised.base[:16] in failure.reason


def test_the_masked_sum_is_the_plain_mean(tmp_path):
    plain, masked = (whole(trained(tmp_path / str(secure), secure=secure)[1]) for secure in (False, True))
    for name in plain:
        np.testing.assert_allclose(masked[name], plain[name], atol=1e-4)


@pytest.mark.parametrize("send_frozen", [False, True])
def test_a_warm_start_with_another_seed_keeps_the_models_frozen_part(tmp_path, send_frozen):
    _, first = trained(tmp_path / "first", send_frozen=send_frozen)
    _, second = trained(tmp_path / "second", initial_model=str(first), seed=5, send_frozen=send_frozen)
    assert ArrayFile(first).layout == ArrayFile(second).layout
    assert np.array_equal(*(next(iter(whole(path).values())) for path in (first, second)))


def strictly(path):
    model = Head(network="mlp").model()
    model.load_state_dict(load_file(path))
    return parameters.get(model)


@pytest.mark.parametrize("secure", [False, True])
def test_the_final_model_loads_strictly_although_rounds_send_only_trained_tensors(tmp_path, secure):
    state, final = trained(tmp_path, secure=secure)
    frozen, *_ = Head(network="mlp").model().state_dict()
    before = model_path(tmp_path / "run", 1)
    assert frozen not in load_file(before)
    assert np.array_equal(strictly(final)[frozen], whole(before)[frozen])
    assert is_intact(final, state.model_digest)
    assert not (tmp_path / "run" / complete_model.BASE_FILE).exists()


def test_a_warm_start_from_a_complete_file_sends_only_trained_tensors(tmp_path):
    first, parent = trained(tmp_path / "first")
    second, final = trained(tmp_path / "second", initial_model=str(parent), seed=5)
    assert second.initialised.parameters == first.initialised.parameters
    assert np.array_equal(*(next(iter(strictly(path).values())) for path in (parent, final)))


def test_a_complete_file_is_evaluated_like_the_checkpoint(tmp_path):
    state, final = trained(tmp_path)
    tables = {"task": {"name": "digits"}, "measure": {"question": "evaluation", "models": [str(final)]}}
    config, sites, _ = measuring(tmp_path, tables, dict.fromkeys("abcde"))
    sites.workers = {name: dataclasses.replace(it, task=Head(network="mlp")) for name, it in sites.workers.items()}
    serve(tmp_path / "ask", config, sites)
    assert answer(tmp_path / "ask")["models"][0]["metrics"] == pytest.approx(state.round(2).evaluated["sites"].metrics)


@dataclasses.dataclass(frozen=True)
class Chosen(Head):
    def is_shared(self, name, tensor):
        return tensor.requires_grad


@pytest.mark.parametrize("options", [{"send_frozen": False}, {"task": Chosen}])
def test_the_file_stays_partial_if_the_run_or_the_task_requires_it(tmp_path, options):
    state, final = trained(tmp_path, **options)
    assert base_of(load_file(final)).digest == state.initialised.base
    assert not state.warnings


@pytest.mark.parametrize("step", ["install_pending", "spool.spool"])
def test_a_crash_while_the_file_is_completed_is_resumed(tmp_path, monkeypatch, step):
    _, undisturbed = trained(tmp_path / "calm")
    real = operator.attrgetter(step)(complete_model)

    def crash(*arguments, **named):
        if step == "spool.spool":
            result = real(*arguments, **named)
        if (model_path(tmp_path / "run", 2).with_name(complete_model.PENDING)).exists():
            raise Killed
        return result if step == "spool.spool" else real(*arguments, **named)

    with monkeypatch.context() as patch:
        patch.setattr(f"{complete_model.__name__}.{step}", crash)
        with pytest.raises(Killed):
            trained(tmp_path)
    state, final = trained(tmp_path)
    assert (state.status, final.read_bytes()) == ("completed", undisturbed.read_bytes())
