"""Implements the output of ``fl pipeline``, and waits for an execution's result."""

from __future__ import annotations

import contextlib
import datetime
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any

from fl import console
from fl.commands.output import print_rows
from fl.config.names import printable
from fl.config.time_windows import find_zone
from fl.errors import ConfigError, FLError, RefusedError, RunError, StorageError, UnreachableError
from fl.system.text import counted
from server.client.client import RECONNECT_TIMEOUT_S
from server.commands.run.run_client import as_plain
from server.settings.pipeline import combined, flattened

if TYPE_CHECKING:
    from server.client import Client
    from server.views.pipelines import Applied, Difference, ExecutionDetail, ExecutionRow, PipelineDetail, PipelineRow

POLL_S = 0.5
MAX_VALUE_LENGTH = 200
_PAST_TENSE = {"create": "created", "update": "updated", "delete": "deleted", "unchanged": "unchanged"}


@contextlib.contextmanager
def reporting(problems: Sequence[ConfigError]) -> Iterator[None]:
    """Raise the errors of an apply's files together with the centre's, one per line."""
    found = list(problems)
    try:
        yield
    except ConfigError as err:
        found += [ConfigError(line, hint=err.hint) for line in err.message.split("\n")]
    except FLError as err:
        if not found:
            raise
        console.warn(f"the centre has not checked the other files: {err.message}")
    if len(found) == 1:
        raise combined(found)
    if found:
        lines = combined(found).message.split("\n")
        raise ConfigError("\n  ".join([f"nothing was applied, because of {counted(len(lines), 'error')}:", *lines]))


def print_applied(applied: Applied, unused: Sequence[Path], *, as_json: bool) -> None:
    """Print each pipeline's change with its differing keys, then the warnings and a summary."""
    if as_json:
        console.print_json(as_plain(applied))
    for change in () if as_json else applied.changes:
        _print(f"{change.name}: {change.action}")
        for difference in change.differences:
            _print(f"  {_difference(difference)}")
        if change.epsilon is not None:
            _print(f"  each execution spends up to ε = {change.epsilon:g} of each site's privacy budget")
    for change in applied.changes:
        for warning in change.warnings:
            console.warn(printable(f"{change.name}: {warning}"))
    for file in unused:
        console.say(printable(f"skipped {file}: it is a run or gate file that no pipeline names"))
    actions = [change.action for change in applied.changes]
    counts = [f"{actions.count(action)} {done}" for action, done in _PAST_TENSE.items() if action in actions]
    suffix = " (dry run: nothing was changed)" if applied.dry_run else ""
    console.say(f"project {applied.project}: {', '.join(counts) or 'no pipelines'}{suffix}")


def print_list(rows: Sequence[PipelineRow], *, as_json: bool) -> None:
    """Print one row per pipeline."""
    table = ((row.name, row.project, next_execution(row), _outcome(row.last) if row.last else "") for row in rows)
    empty = "no pipelines; create some with fl pipeline apply DIR"
    columns = ["pipeline", "project", "next", "latest execution"]
    print_rows(as_plain(rows), columns, table, as_json=as_json, prose=True, empty=empty)
    if outdated := [row.name for row in rows if any(one.type == "Outdated" for one in row.conditions)]:
        console.warn(f"the runs of {', '.join(outdated)} differ from the defaults; see fl pipeline show NAME")


def print_pipeline(detail: PipelineDetail, *, as_json: bool) -> None:
    """Print a pipeline's status, and its definition as dotted keys."""
    if as_json:
        console.print_json(as_plain(detail))
        return
    row = detail.row
    facts = {
        "pipeline": row.name,
        "project": row.project,
        "generation": str(row.generation),
        "author": row.author,
        "source": row.source,
        "revision": row.revision,
        "next": next_execution(row),
        "latest": f"execution {row.last.number}, {_outcome(row.last)}" if row.last else "",
    }
    console.print_table(["", ""], [(key, printable(value)) for key, value in facts.items() if value], prose=True)
    _print("")
    conditions = [(item.type, item.status, item.reason, printable(item.message)) for item in row.conditions]
    console.print_table(["condition", "status", "reason", "message"], conditions, prose=True)
    _print("")
    for key, value in flattened(detail.definition).items():
        _print(f"{key} = {json.dumps(value, ensure_ascii=False)}")


def print_history(name: str, rows: Sequence[ExecutionRow], *, as_json: bool) -> None:
    """Print one row per execution."""
    table = [
        (str(row.number), _time(row.created_s), _trigger(row), str(row.model or ""), _outcome(row)) for row in rows
    ]
    empty = f"{name} has no executions; start one with fl pipeline trigger {name}"
    columns = ["execution", "started", "trigger", "model", "result"]
    print_rows(as_plain(rows), columns, table, as_json=as_json, prose=True, empty=empty)


def print_execution(detail: ExecutionDetail, *, as_json: bool) -> None:
    """Print an execution with its runs and its gate's verdict."""
    if as_json:
        console.print_json(as_plain(detail))
        return
    row = detail.row
    facts = [
        ("execution", f"{row.number} of {row.pipeline}, generation {row.generation}"),
        ("result", _outcome(row)),
        ("started", f"{_time(row.created_s)} by {_trigger(row)}"),
        ("finished", _time(row.finished_s) if row.finished_s else ""),
        ("author", row.author),
        ("revision", printable(row.revision)),
        ("model", str(row.model or "")),
        *((f"{run.stage} run", f"{run.run} ({run.state})") for run in row.runs),
    ]
    console.print_table(["", ""], [fact for fact in facts if fact[1]], prose=True)
    _print_verdict(detail)


def follow(client: Client, row: ExecutionRow, *, wait: bool, as_json: bool) -> None:
    """Report a triggered execution. With ``wait``, follow it until it ends or waits for its release.

    Raises:
        RefusedError: If the gate rejected the model.
        RunError: If the execution failed or was cancelled.
    """
    subject = f"execution {row.number} of {row.pipeline}"
    if wait:
        detail = _wait(client, row, subject)
        row, hint = detail.row, f"fl pipeline show {row.pipeline} {row.number}"
        if not as_json:
            _print_verdict(detail)
        if row.state in ("rejected", "failed", "cancelled"):
            raise (RefusedError if row.state == "rejected" else RunError)(f"{subject}: {_outcome(row)}", hint=hint)
    console.say(f"{subject}: {_outcome(row)}")
    if as_json:
        console.print_json(as_plain(row))


def next_execution(row: PipelineRow) -> str:
    """Describe when a pipeline starts next, in its own time zone."""
    if row.is_suspended:
        return "suspended"
    return "on trigger" if row.next_s is None else _time(row.next_s, find_zone(row.time_zone))


def _wait(client: Client, row: ExecutionRow, subject: str) -> ExecutionDetail:
    """Print an execution's stages while it is running, also across a restart of the centre."""
    reached_s, printed = monotonic(), ""
    try:
        while True:
            try:
                detail = client.execution(row.pipeline, row.number, project=row.project)
            except (UnreachableError, StorageError):
                if monotonic() - reached_s > RECONNECT_TIMEOUT_S:
                    raise
            else:
                reached_s, row = monotonic(), detail.row
                if row.state != "running":
                    return detail
                if row.stage and row.stage != printed:
                    console.say(f"{subject}: stage {(printed := row.stage)}")
            sleep(POLL_S)
    except KeyboardInterrupt:
        console.say(f"{subject} continues; to end it, run: fl pipeline cancel {row.pipeline}")
        raise


def _print_verdict(detail: ExecutionDetail) -> None:
    rows = [
        [printable(check[key]) for key in ("where", "metric", "wanted", "words")]
        + ["pass" if check["holds"] else "fail"]
        for check in detail.verdict or ()
    ]
    if rows:
        console.print_table(["scope", "metric", "required", "actual", "result"], rows)
        console.out.file.flush()  # so that in a CI log, the table precedes the outcome on stderr
    for warning in dict.fromkeys(warning for check in detail.verdict or () for warning in check.get("warnings", ())):
        console.warn(printable(warning))


def _outcome(row: ExecutionRow) -> str:
    state = f"running {row.stage}".rstrip() if row.state == "running" else row.state.replace("_", " ")
    return printable(f"{state}: {row.reason}" if row.reason else state)


def _trigger(row: ExecutionRow) -> str:
    return row.triggered_by if row.scheduled_s is None else "schedule"


def _time(time_s: float, zone: datetime.tzinfo | None = None) -> str:
    return datetime.datetime.fromtimestamp(time_s, datetime.UTC).astimezone(zone).strftime("%a %Y-%m-%d %H:%M %Z")


def _difference(difference: Difference) -> str:
    before, after = _value(difference.before), _value(difference.after)
    if difference.before is None:
        return f"+ {difference.key} = {after}"
    return f"- {difference.key} = {before}" if difference.after is None else f"~ {difference.key}: {before} -> {after}"


def _value(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= MAX_VALUE_LENGTH else f"{text[:MAX_VALUE_LENGTH]}…"


def _print(line: str) -> None:
    console.out.print(printable(line), markup=False, soft_wrap=True)
