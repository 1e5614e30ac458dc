"""The contract of site state, on every backend: a directory, a copy in memory, and the transfer to a task pod."""

import dataclasses
import itertools
import json
import pickle
import stat

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from edge.runner.task.task_state import TaskState
from fl.aggregation import private
from fl.config import to_dict
from fl.errors import ConfigError, StorageError, TaskError
from fl.flower import records
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Evaluate, Train
from fl.protocol.rounding import Rounding
from fl.protocol.site_state import StateRef
from fl.runfile import RunConfig
from fl.tasks import Site, SiteState, TrainingConfig, current_site
from fl.tasks.trainer.loop import initial_arrays
from fl.worker import state_space
from fl.worker.error_feedback import ErrorFeedback
from fl.worker.state_store import DirectoryStore, apply_changes, run_key
from fl.worker.state_versions import StateVersions, checkout, overlay
from fl.worker.worker import Worker
from tests.support.errors import raises_error
from tests.support.rounds.killed import in_child, kill_at
from tests.support.state_pod import StatePod
from tests.support.stateful_task import History, history_in

pytestmark = pytest.mark.guarantee

RUN = "digits 2026-01-01T00:00:00"


def in_directory(store, ref, rounding, work):
    return work(store)


def in_memory(store, ref, rounding, work):
    copy = pickle.loads(pickle.dumps(checkout(store, ref, rounding)))
    result = work(copy)
    apply_changes(store, pickle.loads(pickle.dumps(copy.changes)))
    return result


def in_a_pod(store, ref, rounding, work):
    state = TaskState(store, frozenset({run_key((ref or rounding).run)}), ref, rounding)
    return StatePod(store.path.with_name("pod")).run(state, work)


def in_an_overlay(store, ref, rounding, work):
    copy = overlay(store, ref, rounding)
    result = work(copy)
    apply_changes(store, copy.changes)
    return result


@dataclasses.dataclass
class StatefulSite:
    store: DirectoryStore
    backend: object
    may_reset: bool = False
    keeps_history: bool = False

    def request(self, version, base, work=lambda state: None, run=RUN):
        """Handle a request that writes ``version`` (``None``: no update); return what ``work`` did, and the warning."""
        ref = StateRef(run=run, round=base[0], attempt=base[1], may_reset=self.may_reset)

        def handle(store):
            versions = StateVersions(store, run, self.keeps_history)
            state, warning = versions.open(ref)
            result = work(state)
            versions.save(state, version)
            return result, warning

        return self.backend(self.store, ref, None, handle)

    def train(self, version, base, run=RUN):
        """Append the version to the state; return the versions that the state had before, and the warning."""

        def append(state):
            seen = [tuple(row) for row in (state.get("seen") or {"rows": []})["rows"]]
            state.put("seen", {"rows": np.array([*seen, version])})
            return seen

        return self.request(version, base, append, run)

    def train_rounds(self, last):
        for number in range(1, last + 1):
            self.train((number, 1), (number - 1, int(number > 1)))

    def file(self, name):
        return self.store.path / run_key(RUN) / name


@pytest.fixture(params=[in_directory, in_memory, in_an_overlay, in_a_pod])
def site(request, tmp_path):
    return StatefulSite(DirectoryStore(tmp_path / "store"), request.param)


def test_only_the_version_that_the_centre_names_counts(site):
    assert site.train((1, 1), (0, 0)) == ([], "")
    assert site.train((2, 1), (0, 0)) == ([], "")  # round 1 was dropped
    for _ in range(2):  # a repeated request
        assert site.train((3, 1), (2, 1)) == ([(2, 1)], "")
    site.train((3, 2), (2, 1))
    site.train((3, 1), (2, 1))  # a delayed request of the first attempt
    site.train((1, 1), (0, 0))
    assert site.train((900, 1), (3, 2)) == ([(2, 1), (3, 2)], "")


def test_values_keep_their_types_and_order_until_they_are_replaced(site):
    value = {
        "z/w": torch.ones(2, 3).T,
        "count": 3,
        "rate": 0.1,
        "mask": np.array([True]),
        "none": np.empty((0, 4), "f2"),
    }
    site.request((1, 1), (0, 0), lambda state: (state.put("kept", value), state.put("empty", {})))
    site.train((2, 1), (1, 1))
    (kept, empty, absent), _ = site.request(None, (2, 1), lambda state: [*map(state.get, ("kept", "empty", "absent"))])
    assert (empty, absent) == ({}, None)
    assert [(key, array.dtype.name, array.tolist()) for key, array in kept.items()] == [
        ("z/w", "float32", [[1, 1]] * 3),
        ("count", "int64", 3),
        ("rate", "float64", 0.1),
        ("mask", "bool", [True]),
        ("none", "float16", []),
    ]
    assert load_file(site.file("state-2-1.safetensors"))["kept/count"] == 3


def test_an_evaluation_stores_its_results_but_not_its_state(site):
    site.train_rounds(1)
    site.request(None, (1, 1), lambda state: (state.put("seen", {}), state.save_result("model", {"w": [1.5]})))
    assert site.request(None, (0, 0), lambda state: state.result("model")["w"][0]) == (1.5, "")
    assert site.train((2, 1), (1, 1)) == ([(1, 1)], "")
    latest = StateVersions(site.store, RUN).latest()
    assert (latest.round, latest.get("seen")["rows"].tolist(), latest.result("model")["w"][0]) == (1, [[1, 1]], 1.5)


def test_runs_do_not_share_state_and_only_the_owner_can_read_it(site, tmp_path):
    site.train_rounds(1)
    site.may_reset = True
    seen, warning = site.train((2, 1), (1, 1), run="../other")
    assert (seen, warning) == ([], "its state of round 1 is missing or damaged, so it continues with an empty state")
    paths = [site.store.path, *site.store.path.rglob("*")]
    assert {stat.S_IMODE(path.stat().st_mode) for path in paths} == {0o700, 0o600}
    assert not (tmp_path / "other").exists()


def test_a_centre_can_go_back_two_rounds_exactly_and_further_only_with_an_empty_state(site):
    site.train_rounds(9)
    assert StateVersions(site.store, RUN).versions() == [(6, 1), (7, 1), (8, 1), (9, 1)]
    with raises_error(TaskError, "state_missing"):
        site.train((3, 1), (2, 1))
    site.may_reset = True
    assert site.train((7, 1), (6, 1)) == ([(number, 1) for number in range(1, 7)], "")
    seen, warning = site.train((3, 1), (2, 1))
    assert (seen, warning) == ([], "its state of round 2 is missing or damaged, so it continues with an empty state")
    assert StateVersions(site.store, RUN).latest().get("seen") is None
    assert site.train((4, 1), (3, 1)) == ([(3, 1)], "")


@pytest.mark.parametrize("backend", [in_directory, in_a_pod])
@pytest.mark.parametrize("limit", ["number", "size", "free space"])
def test_a_deployed_site_keeps_older_versions_within_each_limit(tmp_path, monkeypatch, backend, limit):
    site = StatefulSite(DirectoryStore(tmp_path / "store"), backend, keeps_history=True)

    def train(number):
        site.request((number, 1), (number - 1, 1), lambda state: state.put("w", {"w": np.full(1000, number)}))
        return [version[0] for version in StateVersions(site.store, RUN).versions()]

    assert [train(number) for number in range(1, 9)][-1] == list(range(1, 9))
    assert site.request(None, (1, 1), lambda state: state.get("w")["w"][0]) == (1, "")
    for number in range(2, 9):
        train(number)
    room_bytes = int(5.5 * site.file("state-8-1.safetensors").stat().st_size)
    if limit == "number":
        monkeypatch.setattr(state_space, "HISTORY_VERSIONS", 5)
    elif limit == "size":
        monkeypatch.setattr(state_space, "HISTORY_BYTES", room_bytes)
    else:
        monkeypatch.setattr(state_space, "free_bytes", lambda directory: 100 * room_bytes)
    assert train(9) == [4, 5, 6, 7, 8, 9]
    monkeypatch.setattr(state_space, "free_bytes", lambda directory: 0)
    assert train(10) == [7, 8, 9, 10]


@pytest.mark.parametrize(
    "damage",
    [lambda data: b"", lambda data: data[:-1] + b"\7", lambda data: data.replace(b"[2,2]", b"[1,4]")],
    ids=["empty", "data", "shape"],
)
def test_a_damaged_version_is_never_replaced_by_the_one_before(site, damage):
    site.train_rounds(2)
    file = site.file("state-2-1.safetensors")
    file.write_bytes(damage(file.read_bytes()))
    with raises_error(TaskError, "state_missing"):
        site.train((3, 1), (2, 1))
    site.may_reset = True
    seen, warning = site.train((3, 1), (2, 1))
    assert (seen, warning.rpartition(", ")[2]) == ([], "so it continues with an empty state")


def test_a_version_of_a_later_release_is_refused(site):
    site.train_rounds(1)
    file = site.file("state-1-1.safetensors")
    file.write_bytes(file.read_bytes().replace(b'"format":"1"', b'"format":"2"'))
    with pytest.raises(StorageError, match="has format 2, but this release reads 1"):
        site.train((2, 1), (1, 1))


def test_a_kill_at_any_step_leaves_the_aggregated_state_and_no_partial_file(site, tmp_path):
    history = [(number, 1) for number in range(1, 6)]
    for step in itertools.count(1):
        site.store = DirectoryStore(tmp_path / f"store-{step}")
        site.train_rounds(4)
        child = in_child(lambda: (kill_at(step), site.train((5, 1), (4, 1))))  # noqa: B023
        child.join(60)
        if child.exitcode == 0:
            break
        assert child.exitcode == -9
        assert site.train((5, 1), (4, 1)) == (history[:4], "")
        assert site.train((6, 1), (5, 1)) == (history, "")
        assert list(site.store.path.glob("*/.*")) == []
    assert step > 6


def test_error_feedback_shares_the_store_with_the_state(site, tmp_path):
    update = {"w": np.random.default_rng(1).uniform(-1, 1, 30_000).astype(np.float32)}
    for number in range(1, 4):
        rounding = Rounding(encoding="bfloat16", round=number, previous=StateRef(run=RUN, round=number - 1))
        site.train((number, 1), (number - 1, 1))
        sent = site.backend(site.store, None, rounding, lambda store: ErrorFeedback(rounding, store).compress(update))  # noqa: B023
        assert (
            sent.bits_P.tobytes()
            == ErrorFeedback(rounding, DirectoryStore(tmp_path / "alone")).compress(update).bits_P.tobytes()
        )
    assert [path.stem for path in sorted(site.file("").glob("[0-9]*"))] == ["2", "3"]
    assert site.train((4, 1), (3, 1)) == ([(1, 1), (2, 1), (3, 1)], "")


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("../a", {}, "invalid site state name"),
        ("a", np.zeros(3), "must be a mapping from strings to arrays"),
        ("a", {"secret": np.array(["text"])}, "holds only booleans"),
        ("a", {"secret": [[1], {"inner": object()}]}, "holds only booleans"),
        ("a", {"secret": torch.ones(1, dtype=torch.complex64)}, "holds only booleans"),
    ],
)
@pytest.mark.parametrize("method", ["put", "save_result"])
def test_an_invalid_value_is_refused_without_telling_the_centre_its_names(method, name, value, words):
    state = SiteState()
    with pytest.raises(TaskError, match=words) as raised:
        getattr(state, method)(name, value)
    assert words in raised.value.public
    assert "secret" not in raised.value.public
    assert state.staged == state.results == {}


def test_the_number_of_names_is_limited_over_all_rounds():
    state = SiteState({f"n{number}": {} for number in range(256)})
    state.put("n0", {})
    with pytest.raises(TaskError, match="more than 256 names"):
        state.put("another", {})


def test_a_task_cannot_change_the_state_through_an_array():
    state, array = SiteState({"a": {"x": np.zeros(1)}}), np.ones(1)
    state.get("a")["x"] += 1
    state.put("b", {"x": array})
    array += 1
    assert {name: value["x"][0] for name, value in state.next_values().items()} == {"a": 0, "b": 1}


TASK = History(network="linear")
MODEL = initial_arrays(TASK, 1)


def answer(tmp_path, operation, number, ref, *, has_store=True, privacy=None, **fields):
    store = DirectoryStore(tmp_path / "store") if has_store else None
    worker = Worker(TASK, TrainingConfig(), Site("a", num_partitions=40), store=store, **{"policy": OPEN} | fields)
    return worker.answer(operation.request(round=number, attempt=1, seed=1, privacy=privacy), MODEL, state=ref)


def test_a_task_sees_its_round_and_state_and_the_centre_sees_a_loss_of_either_file(tmp_path):
    answer(tmp_path, Train(), 2, StateRef(run=RUN))
    assert answer(tmp_path, Train(), 5, StateRef(run=RUN, round=2, attempt=1)).warnings == ()
    answer(tmp_path, Evaluate(), 5, StateRef(run=RUN, round=5, attempt=1))
    assert history_in(StateVersions(DirectoryStore(tmp_path / "store"), RUN)) == [2, 5]
    with pytest.raises(TaskError, match="outside a site's request"):
        current_site()
    lost = StateRef(run=RUN, round=6, attempt=1)
    for operation in (Train(), Evaluate()):
        assert answer(tmp_path, operation, 7, lost).failure.reason == "its state of round 6 is missing or damaged"

    def rounding(previous):
        store = DirectoryStore(tmp_path / "store")
        return lambda request: ErrorFeedback(Rounding(encoding="float16", round=7, previous=previous), store)

    reply = answer(tmp_path, Train(), 7, StateRef(run=RUN), rounder=rounding(lost))
    assert reply.failure.reason == "its state of round 6 is missing or damaged"
    reset = dataclasses.replace(lost, may_reset=True)
    for ref, previous in ((reset, StateRef(run=RUN)), (StateRef(run=RUN), reset), (reset, reset)):
        reply = answer(tmp_path, Train(), 7, ref, rounder=rounding(previous))
        assert reply.failure is None
        assert reply.warnings == ("its state of round 6 is missing or damaged, so it continues with an empty state",)


def test_a_task_never_gets_a_state_that_would_not_be_kept(tmp_path):
    assert "needs run.site_state = true" in answer(tmp_path, Train(), 1, None).failure.reason
    assert "has no directory" in answer(tmp_path, Train(), 1, StateRef(run=RUN), has_store=False).failure.reason


@pytest.mark.parametrize("ref", [None, StateRef(run=RUN)], ids=["undeclared", "declared"])
def test_a_site_refuses_state_with_differential_privacy(tmp_path, caplog, ref):
    tables = {"task": {"name": "digits"}, "privacy": {"epsilon": 2.0, "mode": "local", "protects": "site"}}
    terms = {"run": RUN, "terms": to_dict(private.terms_of(RunConfig.from_dict(tables)))}
    reply = answer(tmp_path, Train(), 1, ref, privacy=terms, home=tmp_path)
    # Site-level privacy hides any failure of the training itself from the centre.
    assert "site state cannot be used with [privacy]" in (reply.failure.reason if ref else caplog.text)
    assert [path.name for path in tmp_path.glob("store/*/*")] == ([] if ref else ["private-answer"])
    assert (tmp_path / "privacy.jsonl").exists() == (ref is None)
    with raises_error(ConfigError, "conflict", key="run.site_state"):
        RunConfig.from_dict({**tables, "run": {"site_state": True}})


def test_only_a_request_of_a_run_with_state_has_a_reference_and_an_invalid_one_is_an_error():
    job = records.RunFileJob(request=Train().request(round=3, attempt=1, seed=1), task={}, training={})
    ref = StateRef(run=RUN, round=2, attempt=1)
    content = records.encode_job(job, None, state=ref)
    assert records.read_state_ref(content) == ref
    assert set(records.encode_job(job, None)["request"]) == {"job", "split"}
    for text in ("{", "[]", json.dumps({"run": RUN, "round": "2"})):
        content["request"][records.STATE] = text
        with pytest.raises(records.MalformedRecordError):
            records.read_state_ref(content)
