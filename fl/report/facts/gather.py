"""Read a journal into ``Facts``, the data from which the report page and the exports are generated."""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
import os
import socket
import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from fl.aggregation.waiting import suspension
from fl.config.run_kinds import is_masked, kind_of
from fl.errors import JournalError
from fl.journal import events, stored_paths
from fl.journal.app_run import AppRun
from fl.journal.checkpoint import model_path
from fl.journal.critical_path import parts_of
from fl.journal.event_log import read
from fl.journal.state import Record, RunState
from fl.projects.script import is_script
from fl.report import costing, pooled_values
from fl.report.facts import Answer, Facts, Outcome, Place, Reason, Round, Run, Session, SiteSummary
from fl.report.facts.history import History, final_outcomes, with_run_time
from fl.report.prices import GPUS, NO_PRICES, Prices
from fl.report.result import read_result
from fl.report.summary import summarise


def gather(directory: Path, records: Sequence[Record] | None = None, *, prices: Prices = NO_PRICES) -> Facts:
    """Read a report's data from a journal. The journal is not modified, and the run may still be writing to it.

    Args:
        directory: The journal's directory.
        records: The journal's records, if the caller has already read them.
        prices: Unit prices for energy, compute time and traffic.

    Raises:
        JournalError: If the directory is not a journal, or the journal is corrupt, empty or of a newer format.
    """
    records = read(directory) if records is None else records
    created = records[0].event if records else None
    if not isinstance(created, events.RunCreated):
        raise JournalError(
            f"{directory} contains no run yet: its journal is empty", hint="wait until the run has started"
        )
    config = _config(directory, created)
    state, history, timed = RunState(), History(), list(with_run_time(records))
    for at_s, record in timed:
        state.apply(record)
        history.apply(at_s, record)
    rounds = tuple(
        dataclasses.replace(history.round(state.rounds[number]), parts_s=parts_of(path.steps_s))
        for number, path in sorted(state._critical_path.rounds.items())
    )
    answers = [answer for entry in rounds for answer in entry.answers]
    sites = _sites(rounds)
    initial = state.rounds[0].evaluated.get("centre") if 0 in state.rounds else None
    summary = summarise(state, config, directory)
    cost, cost_note = _usage(sites, answers).priced(prices)
    return Facts(
        run=_run(directory, created, config, state, history, timed),
        rounds=rounds,
        sites=sites,
        reasons=_reasons([*history.initialisation, *history.preliminary, *answers]),
        initialisation=tuple(history.initialisation),
        preliminary=tuple(history.preliminary),
        initial_metrics=dict(initial.metrics) if initial else {},
        config=config,
        environment=_environment(directory),
        summary=summary,
        result=read_result(directory, state) if kind_of(config).has_result and state.measured else None,
        pooled=pooled_values.of_run(directory, state) if is_script(_name(config, "task")) else (),
        prices=prices,
        cost=cost,
        cost_note=cost_note,
    )


def _usage(sites: Sequence[SiteSummary], answers: Sequence[Answer]) -> costing.Usage:
    trained = [answer for answer in answers if answer.phase == "train" and answer.outcome == "answered"]
    reporting = {answer.site for answer in trained if answer.wall_s is not None}
    return costing.Usage(
        energy_j=_known_sum([site.energy_j for site in sites]),
        gpu_s=sum(site.gpu_s for site in sites) if reporting else None,
        cpu_s=_known_sum([site.cpu_s for site in sites]),
        up_bytes=sum(site.received_bytes for site in sites) if sites else None,
        down_bytes=sum(site.sent_bytes for site in sites) if sites else None,
        lacks_reports=len(reporting) < len(sites),
        lacks_energy=any(answer.device in GPUS and answer.energy_j is None for answer in trained),
    )


def _known_sum(amounts: Sequence[float | None]) -> float | None:
    known = [amount for amount in amounts if amount is not None]
    return sum(known) if known else None


def _run(
    directory: Path,
    created: events.RunCreated,
    config: dict[str, Any],
    state: RunState,
    history: History,
    timed: Sequence[tuple[float, Record]],
) -> Run:
    sessions = tuple(_sessions(timed))
    model = model_path(directory, state.committed_rounds)
    app, final = AppRun.of(config), state.final_model
    initial_parameters = state.initialised.parameters if state.initialised else None
    status, reason = state.status, state.ended.reason if state.ended else None
    if state.suspended:
        status, reason = "queued", suspension.describe(state.suspended)
    if status == "running" and not _has_live_writer(directory, sessions[-1]):
        status = "interrupted"
    return Run(
        name=created.run,
        status=status,
        reason=reason,
        cause=state.ended.cause if state.ended else None,
        waiting_for=suspension.waiting_for(state),
        directory=str(directory.absolute()),
        task=_name(config, "task"),
        strategy=_name(config, "strategy"),
        seed=None if app and "simulation" not in config else created.seed,
        rounds_planned=state.planned_rounds,
        rounds_committed=state.committed_rounds,
        sessions=sessions,
        started=timed[0][1].time,
        updated=timed[-1][1].time,
        active_s=timed[-1][0],
        parameters=final.num_parameters if final else initial_parameters,
        model_bytes=history.model_bytes,
        model_source=state.initialised.source if state.initialised else None,
        base=state.initialised.base or None if state.initialised else None,
        model_path=str(model.absolute()) if model.is_file() and (final or not app) else None,
        model_digest=state.model_digest,
        torn_bytes=sum(record.event.size_bytes for _, record in timed if isinstance(record.event, events.TailDropped)),
        fedfleet=created.fedfleet,
        app=app.app if app else None,
        is_masked=is_masked(config) or any(entry.phase == "secagg" for entry in state.rounds.values()),
        epsilon=state.epsilon,
        resume_disabled=state.resume_disabled or None,
    )


def _sessions(timed: Sequence[tuple[float, Record]]) -> Iterator[Session]:
    starts = {i: record.event for i, (_, record) in enumerate(timed) if isinstance(record.event, events.RunStarted)}
    for start, stop in itertools.pairwise([*starts, len(timed)]):
        (at_s, first), (until_s, last), ended = timed[start], timed[stop - 1], None
        for _, record in timed[start:stop]:
            if isinstance(record.event, events.RunEnded):
                ended = f"{record.event.status}: {record.event.reason}"
            elif isinstance(record.event, events.RunSuspended):
                ended = f"suspended: {suspension.describe(record.event)}"
        yield Session(
            started=first.time,
            at_s=at_s,
            host=starts[start].host,
            pid=starts[start].pid,
            updated=last.time,
            active_s=round(until_s - at_s, 3),
            ended=ended,
        )


def _has_live_writer(directory: Path, session: Session) -> bool:
    """Return whether a process holds the journal. The lock file is removed on exit, but remains after a kill."""
    if not (directory / "lock").exists():
        return False
    if session.host != socket.gethostname():
        return True  # a process on another host cannot be checked
    try:
        os.kill(session.pid, 0)
    except ProcessLookupError:
        return False
    except OSError:
        pass  # the process exists, but belongs to another user
    return True


def _sites(rounds: Sequence[Round]) -> tuple[SiteSummary, ...]:
    answers: dict[str, list[Answer]] = {}
    outcomes: dict[str, dict[int, Outcome]] = {}
    for entry in rounds:
        for answer in entry.answers:
            answers.setdefault(answer.site, []).append(answer)
        for site, outcome in final_outcomes(entry.answers).items():
            outcomes.setdefault(site, {})[entry.number] = outcome
    return tuple(_site(name, answers[name], outcomes.get(name, {})) for name in sorted(answers))


def _site(name: str, answers: Sequence[Answer], outcomes: dict[int, Outcome]) -> SiteSummary:
    counts = Counter(outcomes.values())
    good = [answer for answer in answers if answer.outcome == "answered"]
    trained = [answer for answer in good if answer.phase == "train"]
    evaluated = [answer for answer in good if answer.phase == "evaluate"]
    newest: dict[Place, dict[str, float]] = {}
    if trained:
        newest["training"] = trained[-1].metrics
    if evaluated:
        newest["sites"] = evaluated[-1].metrics
    waits = [answer.waited_s for answer in trained if answer.waited_s is not None]
    speeds = [answer.samples_per_s for answer in trained if answer.samples_per_s is not None]
    memory = [answer.peak_memory_bytes for answer in trained if answer.peak_memory_bytes is not None]
    cpu_times = [answer.cpu_s for answer in trained if answer.cpu_s is not None]
    energy = [answer.energy_j for answer in trained if answer.energy_j is not None]
    failure_reasons = [answer.reason for answer in answers if is_failure(answer)]
    return SiteSummary(
        name=name,
        outcomes=outcomes,
        asked=len(outcomes),
        answered=counts["answered"],
        failed=counts["failed"],
        late=counts["late"],
        silent=counts["silent"],
        spare=counts["spare"],
        failed_evaluations=sum(answer.phase == "evaluate" for answer in answers if is_failure(answer)),
        num_examples=trained[-1].num_examples if trained else None,
        median_wait_s=statistics.median(waits) if waits else None,
        metrics=newest,
        device=trained[-1].device if trained else None,
        samples_per_s=statistics.median(speeds) if speeds else None,
        peak_memory_bytes=max(memory) if memory else None,
        energy_j=sum(energy) if energy else None,
        cpu_s=sum(cpu_times) if cpu_times else None,
        gpu_s=sum(answer.wall_s or 0.0 for answer in trained if answer.device in GPUS),
        sent_bytes=sum(answer.sent_bytes for answer in answers),
        received_bytes=sum(answer.received_bytes for answer in answers),
        last_reason=failure_reasons[-1] if failure_reasons else None,
    )


def is_failure(answer: Answer) -> bool:
    """Return whether an expected reply is missing or unusable."""
    return answer.outcome in ("failed", "late", "silent", "dropped")


def _reasons(answers: Iterable[Answer]) -> tuple[Reason, ...]:
    groups: dict[tuple[str, str, str], list[Answer]] = {}
    for answer in answers:
        if is_failure(answer):
            groups.setdefault((answer.phase, answer.code or answer.outcome, answer.reason or ""), []).append(answer)
    reasons = [
        Reason(
            phase=phase,
            code=code,
            reason=reason,
            count=len(group),
            sites=tuple(sorted({answer.site for answer in group})),
            first_round=min(answer.round for answer in group),
            last_round=max(answer.round for answer in group),
        )
        for (phase, code, reason), group in groups.items()
    ]
    return tuple(sorted(reasons, key=lambda reason: (-reason.count, reason.first_round, reason.code, reason.reason)))


def _config(directory: Path, created: events.RunCreated) -> dict[str, Any]:
    """Load the configuration like ``fl.journal.event_log.load_config``, but without reading the events again."""
    path = directory / "config.json"
    try:
        text = path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as err:
        raise JournalError(f"cannot read {path}: {err}") from err
    if hashlib.sha256(text.encode()).hexdigest() != created.config_digest:
        raise JournalError(f"{path} was changed after the run started", hint="restore it from a backup")
    return stored_paths.from_journal(json.loads(text), directory)


def _environment(directory: Path) -> dict[str, Any]:
    """Load ``environment.json``. It is only informational, so a missing or invalid file is not an error."""
    try:
        found = json.loads((directory / "environment.json").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    return found if isinstance(found, dict) else {}


def _name(config: dict[str, Any], table: str) -> str:
    return str(config.get(table, {}).get("name", ""))
