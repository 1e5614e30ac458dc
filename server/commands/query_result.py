"""Print the result of a query or an analysis. Used by ``fl data``, ``fl model`` and ``fl run``."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fl import console
from fl.config.names import printable
from fl.errors import JournalError
from fl.report import data, result
from fl.report.analysis import AnalysisResult
from fl.report.kinds import RESULT_FORMATS

if TYPE_CHECKING:
    from server.client import Client
    from server.commands.journal_runs import JournalRuns
    from server.views.run.run_results import QueryResult
    from server.views.run.runs import RunDetail


def has_rounds(run: RunDetail) -> bool:
    """Return whether a run has rounds, unlike a query or an analysis."""
    return run.run_kind.has_rounds


def fetch(client: Client | JournalRuns, run: RunDetail) -> QueryResult | None:
    """Return the result of a completed query or analysis; ``None`` for any other run."""
    if not run.run_kind.has_result or run.row.state != "completed":
        return None
    return client.query_result(run.row.name)


def figures(client: Client | JournalRuns, run: RunDetail) -> dict[str, float]:
    """Return the main numbers of a run's result, if it has one. A query's unreadable result is only a warning."""
    try:
        answer = fetch(client, run)
    except JournalError as err:
        if not run.run_kind.is_query:
            raise
        console.warn(err.message)
        return {}
    return RESULT_FORMATS[run.run_kind].figures(answer.result) if answer else {}


def show(query: QueryResult) -> None:
    """Print a result."""
    PRINTERS[query.question](query.result, [model.label for model in query.models])


def _print_readiness(found: Mapping[str, Any]) -> None:
    print_table(result.readiness_table(found))
    print_warnings(found)


def print_analysis(found: Mapping[str, Any]) -> None:
    """Print the result of an analysis below earlier output, and its warnings."""
    console.print_text(f"\n{AnalysisResult(found)}")
    print_warnings(found)


def print_statistics(found: Mapping[str, Any]) -> None:
    """Print the statistics of each column."""
    from fl.queries.distribution import QUANTILES

    people = f" of {found['people']:,} people" if found["people"] else ""
    aggregation = data.describe_aggregation(found)
    console.print_table(
        ["", ""], [("rows", f"{found['rows']:,}{people}"), ("sites", f"{len(found['sites'])}, {aggregation}")]
    )
    if numbers := [column for column in found["columns"] if "values" not in column]:
        keys = ["mean", "deviation", *(f"{share:g}" for share in QUANTILES)]
        rows = [
            (
                column["name"],
                data.count_text(column["count"]),
                data.share(column["missing"], found["rows"]),
                *(data.figures(column).get(key, data.ABSENT) for key in keys),
            )
            for column in numbers
        ]
        shares = [f"{share:.0%}" for share in QUANTILES]
        console.print_table(["column", "values", "missing", "mean", "deviation", *shares], rows)
    if lines := [line for column in found["columns"] if "values" in column for line in _values(column, found["rows"])]:
        console.print_table(["column", "value", "rows", "share"], lines)
    print_notes(found)


def print_evaluation(found: Mapping[str, Any], labels: Sequence[str]) -> None:
    """Print the pooled metrics of the labelled models, and the worst site if per-site metrics are available."""
    print_table(result.evaluation_table(found, labels))
    for line in (result.describe_evaluation(found), *result.margin_notes(found), *result.undefined_notes(found)):
        console.say(line)
    if on := found.get("on"):
        console.say("these are the sets of the final test" if on == "test" else "these are all of the site's examples")
    for label, model in zip(labels, found["models"], strict=True):
        if "threshold" in model:
            console.say(f"{label} is positive from a score of {model['threshold']:.6g}, its stored threshold")
    intervals = result.intervals_of(found)
    if intervals and any(model["metrics"] for model in found["models"]):
        from fl.report.evidence import tables

        if intervals.units:
            console.print_text("")
            print_table(tables.intervals_table(intervals, labels))
        for note in tables.intervals_notes(intervals):
            console.say(printable(note))
    print_notes(found)


def print_vote(found: Mapping[str, Any], remark: str) -> None:
    """Print the number of yes votes, and each site's vote if it is unmasked."""
    print_table(result.vote_table(found))
    console.say(f"{result.masking(found)}; {remark}")
    print_notes(found)


def print_table(table: console.Table) -> None:
    """Print a table of a result."""
    console.print_table(table.columns, table.rows)


def print_notes(found: Mapping[str, Any]) -> None:
    """Print the privacy cost, omitted statistics, excluded sites and warnings of a result."""
    if privacy := result.privacy_note(found):
        console.say(privacy)
    for line in data.exclusions(found):
        console.say(line)
    if suppression := data.suppression(found):
        console.say(suppression)
    for column in found.get("columns", ()):
        if omission := data.omission(column):
            console.say(f"some statistics of {column['name']} are omitted: {omission}")
    for site, reason in found["without"].items():
        console.say(f"without {site}: {reason}")
    print_warnings(found)


def print_warnings(found: Mapping[str, Any]) -> None:
    """Print the warnings of a result on stderr."""
    for warning in found.get("warnings", ()):
        console.warn(warning)


PRINTERS: Mapping[str, Callable[[Mapping[str, Any], Sequence[str]], None]] = {
    "analysis": lambda found, _: print_analysis(found),
    "evaluation": print_evaluation,
    "vote": lambda found, labels: print_vote(found, f"a vote on {labels[0]}"),
    "statistics": lambda found, _: print_statistics(found),
    "readiness": lambda found, _: _print_readiness(found),
}
"""For each question of each kind of run: prints a result, given the labels of the models that it is about."""


def _values(column: Mapping[str, Any], rows: int) -> Iterator[tuple[str, str, str, str]]:
    missing = [("missing", column["missing"])] if column["missing"] else []
    for index, (value, number) in enumerate([*data.counts(column), *missing]):
        yield (
            "" if index else column["name"],
            value,
            data.value_count_text(column, value, number),
            "" if number is None else data.share(number, rows),
        )
