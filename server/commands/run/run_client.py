"""Implements the ``fl run`` commands on top of the control plane's API: follow, change, show and compare."""

from __future__ import annotations

import contextlib
import datetime
import shlex
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from pydantic import TypeAdapter

from fl import console
from fl.commands.output import print_result
from fl.config.names import printable
from fl.errors import BusyError, FLError, RunError, StorageError, UnreachableError
from fl.journal.event_log import load_state
from fl.metrics import last_not_finite, not_finite
from fl.report import formatting
from fl.report.analysis import analysis_tables
from fl.report.condition import headline
from fl.report.summary import NewWarnings, RunSummary
from server.commands import progress, query_result
from server.commands.run import activity, run_tables
from server.scheduler.states import FINISHED
from server.views.run.run_log import readable

if TYPE_CHECKING:
    from server.client import Client, RunState
    from server.commands.journal_runs import JournalRuns
    from server.views.run.rounds import RoundRow
    from server.views.run.runs import RunRow
    from server.views.usage import Amount


ENDED = FINISHED | {"paused"}
CONTINUING_STATES = frozenset({"queued", "starting", "running", "interrupted"})
LOG_EVERY_S = 1.0
SUMS_EVERY_S = 5.0
"""Minimum interval between the progress lines of an analysis."""
QUEUED_NOTICE_AFTER_S = 5.0
"""A run that is queued for less than this gets no progress line."""
COMPLETION_NOTICE_AFTER_S = 600.0
"""A run that has more than this left gets one progress line with its estimated completion time."""
RECONNECT_TIMEOUT_S = 600.0
"""How long to wait for a restarting SuperLink, control plane or database; the same as in ``server.client``."""
UNREACHABLE_WARNING_AFTER_S = 10.0
"""Delay before the user is notified of an outage."""

T = TypeVar("T")
Snapshot = TypeVar("Snapshot", "RunRow", "RunState")


def follow(
    client: Client, name: str, journals: Path | None, *, follow: bool, as_json: bool, printed: Sequence[str] = ()
) -> None:
    """Print a run's progress until it ends: its rounds, and a Flower app's log.

    Args:
        client: The control plane client.
        name: The run's name.
        journals: The directory of journals, if it is local.
        follow: Whether to wait for the run to end.
        as_json: Whether to print the outcome as JSON.
        printed: Lines that were already shown, and are not repeated.

    Raises:
        RunError: See ``check_outcome``.
        UnreachableError: If the control plane stays unreachable for ten minutes.
        StorageError: If its store stays unavailable for ten minutes.
    """
    try:
        _follow(client, name, journals, follow=follow, as_json=as_json, printed=printed)
    except (UnreachableError, StorageError) as err:
        hint = f"run {name} was not stopped; when the centre is available, follow it with: fl run resume {name}"
        raise type(err)(err.message, hint=hint, code=err.code, key=err.key) from err


def _follow(
    client: Client, name: str, journals: Path | None, *, follow: bool, as_json: bool, printed: Sequence[str]
) -> None:
    run = _retrying(lambda: client.run(name))
    row, summary, result = run.row, run.summary or RunSummary(), {}
    if follow:
        shown = Progress(client, name, printed)
        if row.is_app:
            stream = sys.stderr if as_json else sys.stdout

            def write(text: str) -> None:
                stream.write(text if stream.isatty() else readable(text))
                stream.flush()
                shown.print_new(_retrying(shown.fetch))

            if files := _files(_print_log(client, name, write), journals):
                console.say(f"the app's files are in {files}")
            elif command := _download_command(client, row, journals):
                console.say(f"for the app's files: {command}")
        else:
            for row in _watch(client, name, shown.fetch, "run", "round", "metric"):
                shown.print_new(row)
        run = _retrying(lambda: client.run(name))
        row, summary = run.row, run.summary or RunSummary()
        for label, text in summary.rows(journals and journals / name):
            console.say(f"{label}: {text}")
        if retained := run_tables.retained_model(run):
            console.say(f"model: {retained}")
        for warning in summary.failure_lines():
            console.warn(warning)
        if not as_json:
            progress.print_evidence(summary)
        if run.run_kind.has_estimates and row.state == "completed":
            analysis = _retrying(lambda: client.analysis_result(name))
            result = {"result": analysis.data}
            if not as_json:
                console.print_text(str(analysis))
        if journal := _journal(row, journals):
            console.say(f"for an HTML report: fl run report {shlex.quote(str(journal))}")
        elif run.models and row.state == "completed":
            console.say(f"for the final model: fl model show {max(run.models)}")
    if as_json:
        facts = {
            "run": name,
            "status": row.state,
            "condition": row.condition,
            "reason": row.words,
            "rounds": row.rounds_done,
            "model": max(run.models, default=None),  # the run's result is registered last
        }
        facts |= {"flower_run": flower_run_id(row), "journal": _journal(row, journals)}
        console.print_json({**facts, **summary.as_dict(), **result})
    if follow:
        check_outcome(row)
        _check_metrics(row, summary, _retrying(lambda: client.rounds(name)), as_json=as_json)


def check_outcome(run: RunRow) -> None:
    """Fail the command unless the run that it followed has completed.

    Raises:
        RunError: If the run did not complete.
    """
    if run.state != "completed":
        raise RunError(f"run {run.name} {run.words}", hint=run.advice or f"fl run resume {run.name}")


def _check_metrics(run: RunRow, summary: RunSummary, rounds: Iterable[RoundRow], *, as_json: bool) -> None:
    """Apply ``RunSummary.check_metrics`` to a completed run; ``rounds`` are ordered newest first."""
    if run.state == "completed":
        summary.check_metrics(run.name, last_not_finite(entry.metrics for entry in rounds), as_json=as_json)


def resume(client: Client, reference: str, *, reset_missing_state: bool = False) -> str:
    """Resume a run and return its name.

    Resuming a run that is still active is not an error. That includes an interrupted run, which the scheduler restarts
    automatically.

    Raises:
        BusyError: If the run is stopping or has completed, or is active and so cannot record a choice.
    """
    try:
        return client.change_run(reference, "resume", reset_missing_state=reset_missing_state)
    except BusyError:
        row = client.run(reference).row
        if reset_missing_state or row.state not in CONTINUING_STATES:
            raise
        console.say(f"run {row.name} is already active and continues automatically")
        return row.name


def change(client: Client, reference: str, what: str, *, as_json: bool) -> None:
    """Pause or stop a run, and wait for the change to take effect."""
    name = client.change_run(reference, what)
    state = wait(client, name).state
    print_result({"run": name, "status": state}, f"run {name} is {state}", as_json=as_json)


def show(
    client: Client, reference: str, *, as_json: bool, journals: Path | None = None, of_up: Path | None = None
) -> None:
    """Show one run and its rounds.

    Args:
        client: The control plane client.
        reference: The run's name or number.
        journals: The directory of journals, if it is local.
        as_json: Whether to print JSON.
        of_up: The directory of journals of an ``fl up`` federation; the JSON then takes its rounds from the journal.
    """
    run, found = client.run(reference), client.rounds(reference)[::-1]
    files, summary = _files(run.row, journals), run.summary or RunSummary()
    answer = query_result.fetch(client, run)
    if as_json:
        rounds: Any = [{"round": entry.number, **as_plain(entry)} for entry in found]
        plain = {
            "id": run.row.name,
            "status": run.row.state,
            "condition": run.row.condition,
            **as_plain(run),
            "rounds": rounds,
        }
        del plain["summary"]  # its keys are at the top level, as with fl run start and fl sim run
        plain |= summary.as_dict()
        plain |= {"result": answer.result} if answer else {}
        plain |= {"files": str(files)} if files else {}
        if of_up:
            plain |= {**journal_fields(run.row, of_up), "flower_run": flower_run_id(run.row), **_rounds(run.row, of_up)}
        console.print_json(plain)
        _check_metrics(run.row, summary, reversed(found), as_json=True)
        return
    source = files or _download_command(client, run.row, journals)
    console.print_table(["", ""], run_tables.overview(run, summary, journals and journals / run.row.name, source))
    if run.activity:
        console.print_table(["site", "activity (times in UTC)"], activity.rows(run.activity), prose=True)
    if answer:  # it includes the warnings
        query_result.show(answer)
        return
    if run.run_kind.has_rounds:
        console.print_table(*run_tables.rounds_table(run, summary, found))
    progress.print_evidence(summary)
    progress.print_warnings(summary)
    _check_metrics(run.row, summary, reversed(found), as_json=False)


def compare(client: Client | JournalRuns, references: list[str], *, as_json: bool) -> None:
    """Show runs side by side."""
    found = client.compare(references)
    for warning in found.warnings:
        console.warn(warning)
    analyses = {
        run.name: client.analysis_result(run.name).data
        for run in found.runs
        if run.run_kind.has_estimates and run.state == "completed"
    }
    if as_json:
        console.print_json(as_plain(found) | ({"results": analyses} if analyses else {}))
        return
    columns = ["", *(run.name for run in found.runs)]
    rows: list[tuple[str, ...]] = [("state", *(headline(run.label, run.words) for run in found.runs))]
    if any(run.tags for run in found.runs):
        rows.append(("tags", *(printable(" ".join(run.tags)) for run in found.runs)))
    rows += [(key, *found.all_settings[key]) for key in found.differences]
    summaries = found.summaries
    for key, last in found.newest.items():
        place, _, name = key.partition("/")
        have = found.curves.get(key, {})
        texts = (
            run_tables.reported(summary, name, {name: value} if run.name in have else {})
            for run, summary, value in zip(found.runs, summaries, last, strict=True)
        )
        rows.append((f"{name}, {place}", *texts))
    findings = [dict(summary.rows(None) if summary else ()) for summary in summaries]
    for key in ("best round", "never trained"):
        if any(key in column for column in findings):
            rows.append((key, *(column.get(key, formatting.NOTHING) for column in findings)))
    totals = [_totals(client, run, amount) for run, amount in zip(found.runs, found.usage, strict=False)]
    for key in dict.fromkeys(key for column in totals for key in column):
        rows.append((key, *(column.get(key, formatting.NOTHING) for column in totals)))
    console.print_table(columns, rows)
    if analyses:
        table = analysis_tables.side_by_side(analyses)
        console.print_text("\n".join(["", *analysis_tables.text_table(table, console.out.width)]))


def _totals(client: Client | JournalRuns, run: RunRow, usage: Amount) -> dict[str, str]:
    """Return a compared run's resource usage, or the numbers of its result. Estimates have a table of their own."""
    if run.run_kind.has_rounds:
        return dict(run_tables.usage_rows(usage))
    figures = {} if run.run_kind.has_estimates else query_result.figures(client, client.run(run.name))
    return {f"{printable(name)}, result": f"{value:.8g}" for name, value in figures.items()}


def log(client: Client, reference: str, *, follow: bool, everything: bool = False, timestamps: bool = False) -> None:
    """Print the log of a run's ServerApp; ``everything`` includes its HTTP requests to SuperLink."""

    def write(text: str) -> None:
        sys.stdout.write(text if everything else readable(text))

    # A run that was restored, or stopped while suspended, has a stored log but no Flower run.
    if follow and ((row := _retrying(lambda: client.run(reference).row)).flower_run or row.state not in ENDED):
        _print_log(client, reference, write, timestamps=timestamps)
    else:
        write(client.log(reference, timestamps=timestamps).text)


def _print_log(client: Client, name: str, write: Callable[[str], object], *, timestamps: bool = False) -> RunRow:
    """Stream a ServerApp's log, across restarts of SuperLink, and return the run once it has ended."""
    after, last_read_at = 0.0, time.monotonic()
    while True:
        # Read the state before the log, so that the end of the log is not missed.
        row = _retrying(lambda: client.run(name).row)
        text = ""
        if row.flower_run:
            try:
                chunk = client.log(name, after=after, timestamps=timestamps)
                text, after, last_read_at = chunk.text, chunk.after, time.monotonic()
            except (UnreachableError, StorageError) as err:
                is_final = row.state in ENDED and isinstance(err, UnreachableError)
                if is_final or time.monotonic() - last_read_at > RECONNECT_TIMEOUT_S:
                    raise
                time.sleep(LOG_EVERY_S)
                continue
        write(text)
        sys.stdout.flush()
        if not text:
            if row.state in ENDED:
                return row
            time.sleep(LOG_EVERY_S)


def _retrying(call: Callable[[], T]) -> T:
    """Call the API, retrying while the control plane or its database restarts."""
    since, has_warned = time.monotonic(), False
    while True:
        try:
            return call()
        except (UnreachableError, StorageError) as err:
            unreachable_s = time.monotonic() - since
            if unreachable_s > RECONNECT_TIMEOUT_S:
                raise
            if unreachable_s > UNREACHABLE_WARNING_AFTER_S and not has_warned:
                has_warned = True
                part = "the centre's database" if isinstance(err, StorageError) else "the control plane"
                console.say(f"{part} is unreachable; retrying while the run continues")
            time.sleep(LOG_EVERY_S)


def _watch(client: Client, name: str, fetch: Callable[[], Snapshot], *topics: str) -> Iterator[Snapshot]:
    """Yield the run's state after each batch of its events, until it has ended."""
    # The first event arrives immediately, so no change before the subscription is missed.
    with contextlib.closing(client.events(run=name, topic=list(topics))) as events:
        for event in events:
            if not event.ends_batch:
                continue
            row = _retrying(fetch)
            yield row
            if row.state in ENDED:
                return


def wait(client: Client, name: str) -> RunRow:
    """Wait until a run has ended or is paused, and return its row."""
    return next(row for row in _watch(client, name, lambda: client.run(name).row, "run") if row.state in ENDED)


def last_state(client: Client, name: str) -> RunState:
    """Wait until a run has ended or is paused, and return its state. Say once why it is queued, if that takes long."""
    started_at, has_reported = time.monotonic(), False
    for row in _watch(client, name, lambda: client.run_state(name), "run"):
        is_suspended = row.condition.startswith("waiting_for")
        is_slow = row.state == "queued" and time.monotonic() - started_at > QUEUED_NOTICE_AFTER_S
        if (is_suspended or is_slow) and not has_reported:
            console.say(f"run {name}: {row.words}")
            has_reported = True
    return row


class Progress:
    """Prints each progress line of a run once."""

    def __init__(self, client: Client, name: str, printed: Sequence[str] = ()) -> None:
        self._client, self._name = client, name
        self._printed = set(printed)
        self._warnings, self.summary = NewWarnings(), RunSummary()
        self._sums_printed_at = float("-inf")
        self._activity = activity.Follower()

    def fetch(self) -> RunRow:
        """Return the run's current row, and update its summary."""
        run = self._client.run(self._name)
        self.summary = run.summary or RunSummary()
        self._activity.update(run.activity, time.monotonic())
        return run.row

    def print_new(self, row: RunRow) -> None:
        """Print the lines up to a row from ``fetch``."""
        for line in self._lines(row):
            if line not in self._printed:
                self._printed.add(line)
                console.say(line)

    def _lines(self, row: RunRow) -> Iterator[str]:
        rounds = _retrying(lambda: self._client.rounds(self._name, limit=50))
        without_value = {
            metric for entry in rounds for values in entry.metrics.values() for metric in not_finite(values)
        }
        if without_value.difference(self.summary.undefined_in_any_round):
            _retrying(self.fetch)  # the rounds may be newer than the summary that has the cause
        sums = self.summary.sums or 0
        # Data warnings wait for the first round, so that one line names all sites that have sent them.
        due = self.summary.data_warnings if row.rounds_done or sums or row.state in ENDED else ()
        yield from (f"warning: {warning}" for warning in (*self.summary.run_warnings, *self._warnings.lines(due)))
        for entry in reversed(rounds):
            yield from run_tables.round_lines(entry, self.summary)
        if sums and row.state not in ENDED and time.monotonic() - self._sums_printed_at >= SUMS_EVERY_S:
            line = f"{formatting.plural(sums, 'sum')} completed"
            self._sums_printed_at = self._sums_printed_at if line in self._printed else time.monotonic()
            yield line
        if self.summary.baseline_progress and time.monotonic() - self._sums_printed_at >= SUMS_EVERY_S:
            self._sums_printed_at = time.monotonic()
            yield self.summary.baseline_progress
        if row.has_journal and row.resume_disabled:
            yield f"warning: the run cannot be paused or resumed: {printable(row.resume_disabled)}"
        if row.waits and row.waits.is_held_up:
            yield row.waits.words
        if row.waits and row.waits.delay:
            yield f"warning: {printable(row.waits.delay.words)}"
        yield from self._activity.due_lines(time.monotonic())
        if row.waits and row.waits.transfer_words:
            yield f"round {row.waits.round}: {printable(row.waits.transfer_words)}"
        if "completes" not in self._printed and (row.completes_s or 0.0) - time.time() > COMPLETION_NOTICE_AFTER_S:
            self._printed.add("completes")
            yield f"the run completes {run_tables.completion(row)}"
        if row.state not in self._printed and (line := _state_line(row)):
            self._printed.add(row.state)
            yield line


def _state_line(run: RunRow) -> str:
    """Return the progress line for a run's state, if any. ``check_outcome`` reports unsuccessful ends."""
    match run.state:
        case "queued" if not run.waits and time.time() - run.changed_s > QUEUED_NOTICE_AFTER_S:
            return f"the run is queued: {run.words}"
        case "interrupted":
            return f"the run was {run.words}"
        case "completed":
            return f"run {run.label}: {run.words}"
        case _:
            return ""


def journal_fields(run: RunRow, journals: Path | None) -> dict[str, Any]:
    """Return the JSON fields that ``fl run list`` also has without a control plane (``server.journals.Listed``)."""
    return {
        "id": run.name,
        "app": run.title,
        "status": run.state,
        "rounds": f"{run.rounds_done}/{run.rounds_wanted}" if run.rounds_wanted else "",
        "started": datetime.datetime.fromtimestamp(run.submitted_s, datetime.UTC).isoformat(),
        "journal": _journal(run, journals),
    }


def _rounds(run: RunRow, journals: Path) -> dict[str, Any]:
    if run.is_app and not run.has_journal:
        return {}
    state = load_state(journals / run.name)
    return {"rounds": [progress.round_facts(entry) for entry in state.rounds.values()]}


def _files(run: RunRow, journals: Path | None) -> Path | None:
    """Return the directory of the files that a Flower app's ServerApp wrote, if any."""
    from fl.journal.app_run import output_directory

    folder = output_directory(journals / run.name) if journals and run.is_app else None
    return folder if folder and folder.is_dir() and any(folder.iterdir()) else None


def _download_command(client: Client, run: RunRow, journals: Path | None) -> str:
    """Return the command that fetches a run's files from a remote centre; empty if there are none."""
    with contextlib.suppress(FLError):  # only a hint
        if journals is None and run.is_app and client.run_files(run.name, limit=1):
            return f"fl run download {run.name}"
    return ""


def _journal(run: RunRow, journals: Path | None) -> str | None:
    return str(journals / run.name) if journals and (not run.is_app or run.has_journal) else None


def flower_run_id(run: RunRow) -> int | None:
    """Return the Flower run id of a run's current or last attempt."""
    return int(run.flower_run) if run.flower_run else None


def as_plain(value: Any) -> Any:
    """Convert view dataclasses to JSON-serialisable data."""
    found = TypeAdapter(Any).dump_python(value, mode="json")
    return dict(found) if isinstance(found, Mapping) else found
