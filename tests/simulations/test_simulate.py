"""Complete simulations are reproducible, resume bit-identically, and use the same engine as a deployment."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fl.arrays import ArrayFile, Layout
from fl.errors import JournalError
from fl.journal import checkpoint, events
from fl.journal.event_log import Journal, read
from fl.tasks import registry
from fl.tasks.trainer import parameters
from simulations import Scenario, simulate
from simulations.progress_line import Progress

ROUNDS = 4
SCENARIO: dict[str, Any] = {
    "task": {"name": "digits", "network": "mlp"},
    "run": {"rounds": ROUNDS, "seed": 5},
    "training": {"batch_size": 32},
    "round": {"cohort": 6, "over_selection": 0.5},
    "evaluation": {"sites_every": 2, "cohort": 4},
    "population": {"sites": 30},
    "split": {"kind": "dirichlet"},
}
WORLD: dict[str, Any] = {
    "devices": [{"name": "jetson"}, {"name": "server", "share": 0.5}],
    "links": [{"name": "dsl"}, {"name": "satellite"}],
    "faults": {"dropout": 0.2, "crash": 0.1},
    "hostile": [{"kind": "sign_flip", "share": 0.2}],
}


class Stopped(Exception):
    """As if the process had been killed."""


def model_of(directory: Path) -> bytes:
    with ArrayFile(checkpoint.model_path(directory, ROUNDS)) as file:
        return file.vector_P.tobytes()


def events_of(directory: Path, *kinds: type[events.Event]) -> list[events.Event]:
    return [record.event for record in read(directory) if isinstance(record.event, kinds)]


def last_closed(directory: Path) -> dict[int, tuple[str, ...]]:
    closed = events_of(directory, events.RoundClosed)
    return {event.round: event.survivors for event in closed if isinstance(event, events.RoundClosed)}


@pytest.mark.parametrize("world", [{}, WORLD], ids=["real time", "simulated time"])
def test_a_repeated_run_is_bit_identical(tmp_path: Path, world: dict[str, Any]) -> None:
    scenario = Scenario.from_dict({**SCENARIO, **world})
    for name in ("first", "second"):
        simulate(scenario, tmp_path / name)
    assert model_of(tmp_path / "first") == model_of(tmp_path / "second")


@pytest.mark.parametrize(("room", "is_on_disk"), [(6, False), (5, True)])
def test_a_cohorts_updates_are_either_all_in_memory_or_all_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room: int, is_on_disk: bool
) -> None:
    layout = Layout.of(parameters.get(registry.create("digits", {"network": "mlp"}).model()))
    monkeypatch.setattr("simulations.journals.MAX_IN_MEMORY_BYTES", room * layout.size_bytes)
    simulate(Scenario.from_dict({**SCENARIO, "run": {"rounds": 1}, "round": {"cohort": 6}}), tmp_path / "run")
    landed = events_of(tmp_path / "run", events.UpdateLanded)
    assert [bool(event.digest) for event in landed if isinstance(event, events.UpdateLanded)] == [is_on_disk] * 6


@pytest.mark.extended
def test_a_run_stopped_after_any_event_resumes_to_the_same_model_and_survivors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario = Scenario.from_dict({**SCENARIO, **WORLD})
    simulate(scenario, tmp_path / "whole")
    lines = len(read(tmp_path / "whole"))
    append = Journal.append
    for stop_after in range(3, lines, 11):
        left = stop_after

        def append_some(journal: Journal, event: events.Event) -> None:
            nonlocal left
            append(journal, event)
            left -= 1
            if left == 0:
                raise Stopped

        directory = tmp_path / f"stopped-{stop_after}"
        with monkeypatch.context() as patch:
            patch.setattr(Journal, "append", append_some)
            with pytest.raises(Stopped):
                simulate(scenario, directory)
        simulate(scenario, directory)
        assert last_closed(directory) == last_closed(tmp_path / "whole"), f"stopped after line {stop_after}"
        assert model_of(directory) == model_of(tmp_path / "whole"), f"stopped after line {stop_after}"


def test_the_journal_records_each_replys_simulated_cost(tmp_path: Path) -> None:
    scenario = Scenario.from_dict({**SCENARIO, **WORLD})
    simulate(scenario, tmp_path / "run")
    landed = events_of(tmp_path / "run", events.UpdateLanded)
    assert landed
    for event in landed:
        assert isinstance(event, events.UpdateLanded)
        assert event.report["simulated_s"] == pytest.approx(event.waited_s, abs=2e-3)
        assert event.report["down_bytes"] == event.size_bytes
        assert event.report["device"] in ("jetson", "server")
    assert {event.report.get("hostile") for event in landed} == {None, "sign_flip"}  # type: ignore[attr-defined]


def test_real_time_sets_no_deadline_that_a_slow_computer_could_miss(tmp_path: Path) -> None:
    simulate(Scenario.from_dict(SCENARIO), tmp_path / "run")
    (opened, *_) = events_of(tmp_path / "run", events.RoundOpened)
    assert isinstance(opened, events.RoundOpened)
    assert opened.deadline_s > 1e7


def test_the_configuration_in_the_journal_gives_the_same_run_again(tmp_path: Path) -> None:
    simulate(Scenario.from_dict({**SCENARIO, **WORLD}), tmp_path / "first")
    simulate(Scenario.from_journal(tmp_path / "first"), tmp_path / "second")
    assert model_of(tmp_path / "first") == model_of(tmp_path / "second")
    config = json.loads((tmp_path / "first" / "config.json").read_text())
    assert config["simulation"]["population"]["sites"] == 30


def test_a_journal_without_keys_of_later_releases_can_be_resumed(tmp_path: Path) -> None:
    simulate(Scenario.from_dict(SCENARIO), tmp_path / "run")
    config = json.loads((tmp_path / "run" / "config.json").read_text())
    del config["round"]["rejoin_s"]
    Journal.create(tmp_path / "older", config).close()
    simulate(Scenario.from_journal(tmp_path / "older"), tmp_path / "older")
    assert model_of(tmp_path / "older") == model_of(tmp_path / "run")


def test_a_different_scenario_cannot_resume_a_journal(tmp_path: Path) -> None:
    simulate(Scenario.from_dict(SCENARIO), tmp_path / "run")
    with pytest.raises(JournalError, match="is the journal of another run"):
        simulate(Scenario.from_dict({**SCENARIO, "split": {"kind": "iid"}}), tmp_path / "run")


def test_progress_is_reported_after_each_round(tmp_path: Path) -> None:
    reported: list[Progress] = []
    simulate(Scenario.from_dict({**SCENARIO, **WORLD}), tmp_path / "run", progress=reported.append)
    assert sorted({progress.round for progress in reported}) == [1, 2, 3, 4]
    assert reported[-1].rounds == ROUNDS
    assert reported[-1].left_s == 0
    assert reported[-1].simulated_s
    assert "accuracy" in reported[-1].metrics


def test_directories_of_old_rounds_are_used_again_and_none_is_left_empty(tmp_path: Path) -> None:
    simulate(Scenario.from_dict(SCENARIO), tmp_path / "run", overrides={"journal.keep_best": False})
    left = {path.name: sorted(it.name for it in path.iterdir()) for path in (tmp_path / "run" / "rounds").iterdir()}
    assert left == {"0003": ["model.safetensors"], "0004": ["model.safetensors"]}
