"""Opens a simulation's journal, or creates it: whether it is that of the same run, and where the run resumes."""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fl.errors import JournalError
from fl.journal import events
from fl.journal.event_log import EVENTS, Journal, load_config, read
from fl.journal.state import RunState
from fl.runfile import RunConfig
from fl.runfile.ineffective_keys import with_resolved_overlap, with_task_directions, with_task_study
from fl.tasks.base import Task
from fl.tasks.user_code.outline import of_task
from simulations.engine import isolation
from simulations.inputs import Inputs
from simulations.scenario import is_simulation, with_stored_keys
from simulations.world.clock import VirtualTime

MAX_IN_MEMORY_BYTES = 16 << 20
"""If a round's updates total less than this, they are kept in memory and never written to disk."""


_log = logging.getLogger(__name__)


def report_warnings(journal: Journal, inputs: Inputs, warnings: Sequence[str]) -> None:
    """Record or compare the inputs, and report all warnings. A completed journal is not changed."""
    state = journal.state
    if state.initialised or state.sums or state.measured:
        warnings = [*warnings, *inputs.check_journal(journal.directory)]
    else:
        inputs.record(journal.directory)
    if is_complete := state.status == "completed":
        _log.warning("note: the run in %s is already complete; returning its stored result", journal.directory)
    for warning in dict.fromkeys([*warnings, *state.warnings]):  # the engine does not repeat the stored ones
        _log.warning("warning: %s", warning)
    new = tuple(warning for warning in warnings if warning not in state.warnings)
    if is_complete:
        state.warnings += new
    elif new:
        journal.append(events.DataChecked(warnings=new))


def open_journal(directory: Path, config: RunConfig, virtual: VirtualTime | None, task: Task) -> Journal:
    """Open the journal, creating it if it does not exist.

    Raises:
        JournalError: If it belongs to another run.
    """
    keep: dict[str, Any] = {
        "clock": virtual.clock() if virtual else None,
        "durable": False,
        "held_limit_bytes": 0 if config.journal.keep_updates else MAX_IN_MEMORY_BYTES,
    }
    if not directory.exists() or (directory.is_dir() and not any(directory.iterdir())):
        outline = of_task(task)
        config = with_task_directions(config, outline)
        config = with_resolved_overlap(config, outline)
        config = with_task_study(config, outline)
        # An empty table marks the journal of a run file as simulated.
        return Journal.create(directory, {**config.to_dict(), "simulation": config.simulation or {}}, **keep)
    known = RunConfig.from_dict(load_config(directory))  # fills in keys that were added by later releases
    config = with_stored_keys(config, known)
    if _run_identity(known) != _run_identity(config):
        raise JournalError(f"{directory} is the journal of another run", hint="choose another directory")
    return Journal(directory, **keep)


def differs_only_in_rounds(directory: Path, config: RunConfig) -> bool:
    """Whether a directory holds a simulation of this configuration with another number of rounds."""
    if not (config.kind.has_rounds and (directory / EVENTS).exists() and is_simulation(directory)):
        return False
    known = RunConfig.from_dict(load_config(directory))
    identity = _run_identity(with_stored_keys(config, known))
    identity["run"]["rounds"] = known.run.rounds
    return config.run.rounds != known.run.rounds and identity == _run_identity(known)


def _run_identity(config: RunConfig) -> dict[str, Any]:
    """Return the settings that must not change on resume: of ``[engine]``, only ``isolate_sites``."""
    tables = json.loads(json.dumps(config.to_dict()))
    tables["isolate_sites"] = isolation.is_requested(config)
    simulation = tables.get("simulation") or {}
    return {**tables, "simulation": {key: simulation[key] for key in simulation if key != "engine"}}


def resumes_at_s(directory: Path) -> float:
    """Return the simulated time at which to resume: the start of the interrupted request, or else the last event.

    Outstanding replies then arrive at the same times as in an uninterrupted run.
    """
    if not (directory / EVENTS).exists():
        return 0.0
    records = read(directory)
    rounds = RunState.of(records).rounds
    last = rounds.get(max(rounds, default=0))
    if last and (last.current is not None or (last.evaluation is not None and "sites" not in last.evaluated)):
        records = [one for one in records if isinstance(one.event, events.RoundOpened | events.EvaluationOpened)]
    return records[-1].clock_s if records else 0.0
