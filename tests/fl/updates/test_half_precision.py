"""16-bit updates: rounding, error feedback, and the uploaded file."""

import tracemalloc

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from fl.arrays import ArrayFile, Layout, vector_of
from fl.errors import ConfigError, JournalError, TaskError
from fl.flower.grid import files
from fl.journal.checkpoint import model_path
from fl.journal.spool import UnusableError, spool
from fl.protocol.port import Reply, Request
from fl.protocol.rounding import Rounding
from fl.protocol.site_state import StateRef
from fl.protocol.tags import Tag, has_tag
from fl.runfile import RunConfig
from fl.updates import LocalUpdate, Quantise
from fl.updates.half_precision import LARGEST, HalfArrays, narrow, widen
from fl.worker import state_space
from fl.worker.error_feedback import ErrorFeedback
from fl.worker.state_store import DirectoryStore
from simulations import simulate
from tests.support.errors import raises_error

KINDS = pytest.mark.parametrize("kind", ["bfloat16", "float16"])
UPDATE = {"w": np.random.default_rng(1).uniform(-1, 1, (30, 20)).astype(np.float32), "none": np.empty(0, np.float32)}


def rounder(directory, number, kind="bfloat16", *, carries=True, run="a run", keeps_history=False, **previous):
    previous = StateRef(run=run, round=number - 1 if carries else 0, **previous)
    rounding = Rounding(encoding=kind, round=number, previous=previous)
    return ErrorFeedback(rounding, DirectoryStore(directory, durable=False), keeps_history=keeps_history)


@KINDS
def test_numbers_are_rounded_as_torch_rounds_them(kind):
    bits = np.random.default_rng(2).integers(0, 2**32, 100_000, np.uint32)
    values = np.concatenate([bits, bits & 0xFFFF8000]).view(np.float32)  # the second half with ties
    values = values[np.abs(values) <= LARGEST[kind]]
    expected = torch.from_numpy(values).to(getattr(torch, kind)).float().numpy()
    assert widen(narrow(values, kind), kind).tobytes() == expected.tobytes()


@KINDS
def test_large_values_saturate_and_non_finite_ones_are_refused(kind, tmp_path):
    assert list(widen(narrow(np.float32([3.4e38, -3.4e38]), kind), kind)) == [LARGEST[kind], -LARGEST[kind]]
    for bits in (0x7F800000, 0x7FFFFFFF, 0xFFFFFFFF):
        sent = rounder(tmp_path, 1, kind).compress({"w": np.uint32([0, bits]).view(np.float32)})
        with pytest.raises(UnusableError, match="w contains NaN or infinity"):
            spool(tmp_path / "update", sent, None)


@pytest.mark.parametrize("kind", ["bfloat16", "float16", "packed16"])
def test_fifty_updates_together_are_off_by_one_rounding(kind, tmp_path):
    chance = np.random.default_rng(3)

    def dither(room):
        room[:] = chance.bytes(len(room))

    step = Quantise(sizes_T=[600], clips_T=[2.0], largest=1000, dtype=np.dtype("<u2"), dither=dither)

    def sent(site):
        if kind != "packed16":
            return vector_of(site.compress(UPDATE))
        update = LocalUpdate(vector_P=vector_of(UPDATE), num_examples=1, weight=0.5)
        return step.at_server(step.at_site(site.apply_error_feedback(update)).vector_P, 0.5)

    def off(carries):
        each = [sent(rounder(tmp_path, number, kind, carries=carries)) - vector_of(UPDATE) for number in range(1, 51)]
        return np.abs(np.sum(each, axis=0)).max()

    one = {"bfloat16": 2**-8, "float16": 2**-11, "packed16": 0.00401}[kind]
    assert off(carries=True) <= one < off(carries=False) / 5
    assert sorted(path.stem for path in tmp_path.glob("*/*")) == ["49", "50"]


def test_a_repeated_request_gets_the_same_update_and_a_missing_error_fails_it_unless_it_may_be_reset(tmp_path):
    def sent(number, **how):
        site = rounder(tmp_path, number, **how)
        return site.check(), site.compress(UPDATE).bits_P.tobytes()

    _, first = sent(1)
    assert sent(2) == sent(2) != ("", first)
    with raises_error(TaskError, "state_missing"):
        sent(2, run="../another")
    error = next(tmp_path.glob("*/1.safetensors"))
    for damaged in (error.read_bytes()[:-4], b""):
        error.write_bytes(damaged)
        with raises_error(TaskError, "state_missing"):
            sent(2)
    warning, update = sent(2, may_reset=True)
    assert has_tag(warning, Tag.STATE_RESET)
    assert update == first


def test_after_a_restore_a_deployed_site_sends_the_same_updates_but_never_with_another_historys_error(tmp_path):
    def sent(number, **previous):
        site = rounder(tmp_path, number, keeps_history=True, **previous)
        assert not site.check()
        return site.compress(UPDATE).bits_P.tobytes()

    twin = {number: sent(number) for number in range(1, 9)}
    assert sent(3, present_history=100) == twin[3]
    assert sent(4, history=100, present_history=100) == twin[4]
    with raises_error(TaskError, "state_missing"):  # a second restore, from a later backup of the first history
        sent(5, present_history=200)


def test_only_the_errors_that_fit_the_budget_stay(tmp_path, monkeypatch):
    monkeypatch.setattr(state_space, "HISTORY_BYTES", 3 * UPDATE["w"].nbytes)
    for number in range(1, 9):
        rounder(tmp_path, number, keeps_history=True).compress(UPDATE)
    assert sorted(path.stem for path in tmp_path.glob("*/*")) == ["5", "6", "7", "8"]


@KINDS
def test_the_uploaded_file_is_safetensors_of_that_type_and_not_a_model(kind, tmp_path):
    path, request = tmp_path / "reply", Request(phase="train", round=1, attempt=1, seed=1)
    with files.use_blob_store(files.SiteBlobStore(tmp_path / "model", path)):
        digest, _ = files.write_attachment(
            Reply(site="a", request=request, arrays=rounder(tmp_path, 1, kind).compress(UPDATE))
        )
    expected = torch.from_numpy(UPDATE["w"]).to(getattr(torch, kind))
    assert load_file(path)["w"].dtype == expected.dtype
    spool(tmp_path / "kept", files.read_update(path, digest), Layout.of(UPDATE))
    assert torch.equal(load_file(tmp_path / "kept")["w"], expected.float())
    with pytest.raises(JournalError, match="F16, expected F32"):
        ArrayFile(path)


def test_a_file_with_two_dtypes_is_refused(tmp_path):
    save_file({"a": torch.ones(2).half(), "b": torch.ones(2).bfloat16()}, tmp_path / "reply")
    with pytest.raises(ValueError, match="not an update"):
        files.read_update(tmp_path / "reply", "")


def test_one_large_tensor_is_widened_in_blocks(tmp_path):
    update = HalfArrays(Layout((("w", (8 << 20,)),)), np.zeros(8 << 20, np.uint16), "bfloat16")
    tracemalloc.start()
    spool(tmp_path / "kept", update, None, durable=False)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < update.layout.size_bytes / 4


def test_with_secure_aggregation_the_error_names_the_profile():
    with pytest.raises(ConfigError) as raised:
        RunConfig.from_dict({"task": {"name": "digits"}, "round": {"encoding": "float16"}, "secagg": {}})
    assert "packed16" in raised.value.hint


def test_simulated_sites_send_half_the_bytes_and_end_near_the_same_model(tmp_path):
    def run(name, **tables):
        config = RunConfig.from_dict({"task": {"name": "digits", "network": "linear"}, "run": {"rounds": 2}, **tables})
        state = simulate(config, tmp_path / name, exact=True)
        return state.rounds[2], ArrayFile(model_path(tmp_path / name, 2)).vector_P

    (whole, exact), (halved, near) = run("whole"), run("halved", round={"encoding": "bfloat16"})
    assert 2 * halved.landed["site-1"].size_bytes == whole.landed["site-1"].size_bytes
    assert 0 < np.abs(near - exact).max() < 0.002
    _, masked = run("masked", secagg={"profile": "packed16", "weight_cap": 400})
    assert np.abs(masked - exact).max() < 0.01
    assert len(list(tmp_path.glob("masked/site-state/site-*/*/2.safetensors"))) == 3
