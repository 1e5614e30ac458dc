"""Site state in the simulator: every engine gives the same models and state, and only aggregated updates advance it."""

from __future__ import annotations

import dataclasses
import json
import pickle
import sys
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from torch import nn

from fl.errors import ConfigError
from fl.journal import events
from fl.journal.event_log import read
from fl.journal.state import RunState
from fl.runfile import RunConfig
from fl.tasks import current_site
from fl.tasks.personalisation.site import RESULT
from fl.worker.state_versions import StateVersions
from simulations import Scenario, simulate
from simulations.engine import choose, executors, sequential
from simulations.engine.site_stores import DIRECTORY, site_store
from simulations.engine.work import SimulatedJob
from simulations.parity import prove
from tests.support.made_up import MadeUp
from tests.support.rounds.killed import Killed, model_after

ROUNDS = 4
UNRELIABLE = {
    "round": {"cohort": 3, "over_selection": 0.4, "quorum": 3, "attempts": 20, "deadline_s": 900.0},
    "devices": [{"name": "slow", "samples_per_s": 1.0}, {"name": "fast", "samples_per_s": 9.0}],
    "faults": {"dropout": 0.25, "crash": 0.1},
}
POOL = {"mode": "pool", "workers": 2}


@dataclasses.dataclass(frozen=True)
class Normalised(MadeUp):
    sizes: tuple[int, ...] = (8, 12, 4, 12, 10) * 40

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.LayerNorm(8), nn.ReLU(), nn.Linear(8, 3))


@dataclasses.dataclass(frozen=True)
class History(Normalised):
    """Lists its rounds in the site's state, and scales the loss by their number."""

    padding: int = 0

    def loss(self, model: nn.Module, inputs: Any, targets: Any) -> Any:
        site = current_site()
        rounds = (site.state.get("history") or {"rounds": []})["rounds"]
        site.state.put("history", {"rounds": [*rounds, site.round], "padding": np.zeros(self.padding, np.uint8)})
        return super().loss(model, inputs, targets) * (1 + len(rounds))


def history(**options: int) -> dict[str, Any]:
    return {"task": {"name": f"{__name__}:History", **options}, "run": {"rounds": ROUNDS, "site_state": True}}


METHODS: dict[str, dict[str, Any]] = {
    "custom": history(),
    "scaffold": {"strategy": {"name": "scaffold"}},
    "fedbn": {"personalisation": {"method": "fedbn"}},
    "fedper": {"personalisation": {"method": "fedper"}},
    "ditto": {"personalisation": {"method": "ditto"}},
    "finetune": {"personalisation": {"method": "finetune"}},
    "error feedback": {"round": {"encoding": "bfloat16"}},
    "scaffold in 16 bits": {"strategy": {"name": "scaffold"}, "round": {"encoding": "float16"}},
}


def tables(*parts: dict[str, Any]) -> dict[str, Any]:
    merged: dict[str, Any] = {
        "task": {"name": f"{__name__}:Normalised"},
        "run": {"rounds": ROUNDS},
        "training": {"batch_size": 4, "max_batches": 2, "device": "cpu"},
    }
    for part in parts:
        merged |= {key: merged[key] | value if key in merged else value for key, value in part.items()}
    return merged


def run(directory: Path, *parts: dict[str, Any], **options: Any) -> RunState:
    return simulate(Scenario.from_dict(tables({"population": {"sites": 5}}, *parts)), directory, **options)


def outcome(directory: Path, state: RunState) -> dict[str, Any]:
    """The final model's digest, and the content of the sites' last aggregated state and personalised models."""
    found: dict[str, Any] = {"model": state.model_digest}
    for site in sorted(path.name for path in (directory / DIRECTORY).iterdir()):
        stored = StateVersions(site_store(directory, site), state.run_id).latest()
        for name, arrays in {**stored.next_values(), RESULT: stored.result(RESULT) or {}}.items():
            found |= {f"{site} {name} {key}": array.tobytes() for key, array in arrays.items()}
    return found


def stored_mode(directory: Path) -> str:
    return json.loads((directory / choose.FILE).read_text())["mode"]


def aggregated_rounds(state: RunState, site: str) -> list[int]:
    return [number for number, entry in state.rounds.items() if entry.closed and site in entry.closed.survivors]


def assert_history_matches_journal(directory: Path, state: RunState) -> None:
    for site in (f"site-{number}" for number in range(1, 6)):
        stored = StateVersions(site_store(directory, site), state.run_id).latest().get("history")
        assert (stored["rounds"].tolist() if stored else []) == aggregated_rounds(state, site)


@pytest.mark.extended
@pytest.mark.parametrize("method", METHODS)
def test_every_engine_and_a_resumed_run_give_the_same_models_and_state(method, tmp_path, monkeypatch):
    def result(name: str, engine: dict[str, Any], **options: Any) -> dict[str, Any]:
        return outcome(
            tmp_path / name, run(tmp_path / name, UNRELIABLE, METHODS[method], {"engine": engine}, **options)
        )

    def interrupt(progress: Any) -> None:
        if progress.round == 2:
            raise Killed

    expected = result("sequential", {"mode": "sequential"})
    assert len(expected) > 1 or method == "error feedback"
    assert result("pool", POOL) == expected
    assert stored_mode(tmp_path / "pool") == "pool"
    with pytest.raises(Killed):
        result("resumed", {"mode": "sequential"}, progress=interrupt)
    assert result("resumed", POOL) == expected
    for name in ("MIN_TRIAL_RUN_S", "MIN_POOL_RUN_S", "MIN_WORK_UNIT_S"):
        monkeypatch.setattr(choose, name, 0)
    monkeypatch.setattr(executors, "cores", lambda: 2)
    assert result("trial", {}) == expected
    assert len(json.loads((tmp_path / "trial" / choose.FILE).read_text())["seconds_a_site"]) == 2


@pytest.mark.extended
@pytest.mark.parametrize("method", ["custom", "scaffold", "fedbn", "ditto", "error feedback"])
def test_parity_reproduces_a_run_with_state_and_leaves_none_behind(method, tmp_path):
    simulate(RunConfig.from_dict(tables({"round": {"cohort": 3}}, METHODS[method])), tmp_path / "run", sites=5)
    prove(tmp_path / "run", tmp_path / "again").check()
    assert not (tmp_path / "again" / DIRECTORY).exists()


def test_dropped_late_and_crashed_updates_do_not_advance_state(tmp_path):
    state = run(tmp_path / "run", UNRELIABLE, history(), {"engine": POOL, "run": {"rounds": 8}})
    recorded = [record.event for record in read(tmp_path / "run")]
    assert {events.RoundAbandoned, events.ReplyFailed} <= {type(event) for event in recorded}
    assert any(event.missing for event in recorded if isinstance(event, events.RoundClosed))
    assert_history_matches_journal(tmp_path / "run", state)


def test_a_job_by_value_needs_no_access_to_the_sites_directory(tmp_path, monkeypatch):
    parts = METHODS["scaffold in 16 bits"], {"engine": {"mode": "sequential"}}
    expected = outcome(tmp_path / "local", run(tmp_path / "local", *parts))
    answer = sequential._answer

    def answer_remotely(worker: Any, job: SimulatedJob, arrays: Any) -> Any:
        sent = pickle.dumps(job.by_value())
        assert str(tmp_path).encode() not in sent
        return pickle.loads(pickle.dumps(answer(worker, pickle.loads(sent), arrays)))

    monkeypatch.setattr(sequential, "_answer", answer_remotely)
    assert outcome(tmp_path / "remote", run(tmp_path / "remote", *parts)) == expected


@pytest.mark.parametrize("method", ["custom", "scaffold", "fedbn", "ditto"])
@pytest.mark.extended
def test_masked_updates_in_workers_give_the_model_of_a_plain_run(method, tmp_path):
    plain = run(tmp_path / "plain", METHODS[method])
    state = run(tmp_path / "masked", METHODS[method], {"secagg": {}, "engine": POOL})
    assert stored_mode(tmp_path / "masked") == "pool"
    assert not [record for record in read(tmp_path / "masked") if isinstance(record.event, events.ReplyFailed)]
    assert outcome(tmp_path / "masked", state).keys() == outcome(tmp_path / "plain", plain).keys()
    np.testing.assert_allclose(*(model_after(tmp_path / name, ROUNDS) for name in ("masked", "plain")), atol=1e-3)


@pytest.mark.extended
def test_a_site_that_drops_out_of_a_masked_sum_keeps_its_state(tmp_path):
    faults = {"faults": {"dropout": 0.15}, "round": {"attempts": 20, "quorum": 4}, "run": {"rounds": 6}}
    state = run(tmp_path / "run", history(), faults, {"secagg": {"profile": "packed16"}, "engine": POOL})
    assert any(len(entry.closed.survivors) < 5 for entry in state.rounds.values() if entry.closed)
    assert_history_matches_journal(tmp_path / "run", state)


@pytest.mark.parametrize("method", ["custom", "scaffold", "fedper", "ditto"])
def test_the_vectorised_mode_refuses_site_state(method, tmp_path):
    with pytest.raises(ConfigError, match=r"engine\.mode is vectorised, .*its sites keep state between rounds"):
        run(tmp_path / "run", METHODS[method], {"engine": {"mode": "vectorised"}})


def test_a_16_bit_simulation_of_an_earlier_release_resumes_with_its_rounding_errors(tmp_path):
    def interrupt(progress: Any) -> None:
        if progress.round == 2:
            raise Killed

    with pytest.raises(Killed):
        run(tmp_path / "old", METHODS["error feedback"], progress=interrupt)
    (tmp_path / "old" / DIRECTORY).rename(tmp_path / "old" / "rounding")
    states = [run(tmp_path / name, METHODS["error feedback"]) for name in ("old", "new")]
    assert states[0].model_digest == states[1].model_digest


@pytest.mark.parametrize("engine", [{"mode": "sequential"}, POOL], ids=["sequential", "pool"])
@pytest.mark.extended
def test_the_drivers_memory_holds_the_state_of_only_a_few_sites(engine, tmp_path):
    sites, size_bytes = 60, 1 << 20
    parts = history(padding=size_bytes), {"engine": engine, "evaluation": {"sites_every": 0}, "run": {"rounds": 2}}
    run(tmp_path / "imports", *parts)
    tracemalloc.start()
    try:
        run(tmp_path / "run", *parts, {"population": {"sites": sites}})
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < sites * size_bytes / 4


def test_macos_trains_without_forking(tmp_path, monkeypatch, caplog):
    expected = run(tmp_path / "linux", history()).model_digest
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.delattr("os.fork")
    assert run(tmp_path / "macos", history(), {"engine": POOL}).model_digest == expected
    assert "engine: sequential: macOS does not support forking" in caplog.text
