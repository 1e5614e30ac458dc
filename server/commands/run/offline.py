"""``fl run list`` and ``show`` without a running control plane: reads the journals directly."""

from __future__ import annotations

import dataclasses
import os
import shlex
from pathlib import Path
from typing import Any

from fl import console
from fl.commands.output import print_rows
from fl.config.names import printable
from fl.config.run_kinds import kind_of
from fl.errors import InputError
from fl.report.formatting import plural
from fl.report.kinds import model_labels
from fl.report.result import read_result
from fl.report.summary import summarise
from fl.system.files import check_exists
from server.commands import progress, query_result


def list_runs(home: Path, *, state: str, project: str, limit: int, as_json: bool) -> None:
    """List the journals of a state directory, newest first.

    Raises:
        InputError: If the state is unknown, or a project is given, because journals do not record projects.
    """
    from server import journals
    from server.scheduler import states

    if project:
        raise InputError("--project needs the control plane, which is not running", hint="fl up, or fl server up")
    found = journals.listed(home.resolve() / "runs", status=states.states_named(state) if state else None, limit=limit)
    columns = ["run", "app", "status", "rounds", "started"]
    rows = [
        (run.id, run.app, run.label, "–" if run.rounds == "0/0" else run.rounds, run.started[:19].replace("T", " "))
        for run in found
    ]
    print_rows([journals.as_dict(run) for run in found], columns, rows, as_json=as_json)


def is_simulation(reference: str) -> bool:
    """Return whether a reference is the path of a simulation's journal, which no centre has."""
    if not os.path.isfile(os.path.join(reference, "events.jsonl")):
        return False
    from fl.journal.event_log import load_config

    return load_config(Path(reference)).get("simulation") is not None


def is_journal(reference: str) -> bool:
    """Return whether a reference is the path of a journal. A deployed run's bare name stays a name at its centre."""
    return os.path.isfile(os.path.join(reference, "events.jsonl")) and ("/" in reference or is_simulation(reference))


def refuse_simulation(reference: str, journals: Path | None) -> None:
    """Refuse to change a simulation, whose directory may have the name of another run at the centre."""
    if "/" in reference and Path(reference).resolve().parent != journals and is_simulation(reference):
        raise InputError(
            f"{reference} is a simulation, and this command applies to a centre's runs",
            hint=f"fl run show reads it, and fl sim run {shlex.quote(reference)} resumes it",
        )


def show(home: Path, reference: str, *, as_json: bool) -> None:
    """Show one run from its journal."""
    from fl.journal.event_log import load_config, load_state
    from server import journals

    if len(Path(reference).parts) > 1:
        check_exists(Path(reference))
    if is_journal(reference):
        run = journals.read(Path(reference).resolve())
    else:
        run = journals.find_in(home.resolve() / "runs", reference)
    assert run.journal
    state, config = load_state(run.journal), load_config(run.journal)
    kind, summary = kind_of(config), summarise(state, config, run.journal)
    result = read_result(run.journal, state) if kind.has_result and state.measured else None
    if as_json:
        more = {"resume_disabled": state.resume_disabled} if state.is_app else {"result": result} if result else {}
        console.print_json(facts(run) | summary.as_dict() | more)
    elif kind.has_result:
        reason = f": {state.ended.reason}" if state.ended and not result else ""
        done = f" after {plural(summary.sums or 0, kind.step)}" if kind.step else ""
        console.print_text(printable(f"{run.id}: {run.label}{done}{reason}"))
        if result:
            query_result.PRINTERS[kind.question(config)](result, model_labels(config))
        else:
            progress.print_warnings(summary)
    else:
        console.out.print(progress.table(state, title=f"{run.id}: {run.label}"))
        rows = summary.rows(run.journal)
        if state.is_app and state.status != "completed":
            rows.append(("resumable", f"no: {printable(state.resume_disabled)}" if state.resume_disabled else "yes"))
        if rows:
            console.print_table(["", ""], rows)
        progress.print_evidence(summary)
        progress.print_warnings(summary)
    if state.status == "completed":
        summary.check_metrics(run.id, state.not_finite, as_json=as_json)


def facts(run: Any) -> dict[str, Any]:
    """Return a run and its rounds as JSON-serialisable data."""
    from fl.journal.event_log import load_state

    rounds = [progress.round_facts(entry) for entry in load_state(run.journal).rounds.values()]
    return dataclasses.asdict(run) | {"journal": str(run.journal), "rounds": rounds}
