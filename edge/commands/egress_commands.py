"""``fl site log`` and ``fl site report``: the owner's view of everything that left the site."""

from __future__ import annotations

import contextlib
import enum
import itertools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.commands.options import AsJson
from fl.config.names import printable
from fl.errors import ConfigError, FLError

if TYPE_CHECKING:
    from edge.home import Home
    from edge.owner.egress.export import Selection
    from edge.owner.egress.reader import Progress, Reader

DEFAULT_ROWS, MAX_ROWS = 30, 10_000

log = typer.Typer(help="Show, export and verify the egress log.", invoke_without_command=True)

SinceOption = Annotated[
    str | None, typer.Option(metavar="TIME", help="From this date, time (UTC unless it has an offset) or age (7d).")
]
UntilOption = Annotated[str | None, typer.Option(metavar="TIME", help="Up to and including this date, time or age.")]


class Format(enum.StrEnum):
    """The output formats of ``fl site log``."""

    TABLE = "table"
    CSV = "csv"
    JSONL = "jsonl"


@log.callback()
def show(
    context: typer.Context,
    home: HomeOption = None,
    since: SinceOption = None,
    until: UntilOption = None,
    project: Annotated[str | None, typer.Option(help="Only this project.")] = None,
    run: Annotated[str | None, typer.Option(help="Only this run, by name or by Flower's id.")] = None,
    dataset: Annotated[str | None, typer.Option(help="Only this dataset.")] = None,
    protection: Annotated[
        str | None,
        typer.Option(help="Only this protection: plain, masked, noised, masked+noised, text, unknown or none."),
    ] = None,
    refused: Annotated[bool, typer.Option("--refused", help="Only refusals.")] = False,
    last: Annotated[
        int | None,
        typer.Option(min=1, max=MAX_ROWS, help=f"Only the latest N entries; a table has {DEFAULT_ROWS} by default."),
    ] = None,
    output_format: Annotated[Format, typer.Option("--format", help="Output format.")] = Format.TABLE,
    as_json: AsJson = False,
    *,
    unapproved_code: Annotated[
        bool, typer.Option("--unapproved-code", help="Only replies of custom code that ran without your approval.")
    ] = False,
) -> int:
    """Show, export and verify the egress log.

    The log has every reply and refusal that left this site, and the owner's decisions. Without a command, prints it.
    A complete export checks the hash chain, and exits with status 1 if the log has a gap that is not accepted.
    """
    context.obj = home
    calls_verify = context.invoked_subcommand == "verify"
    if context.invoked_subcommand and not calls_verify:
        return 0
    from edge.owner.egress import export
    from edge.owner.egress.reader import Reader

    selection = export.Selection(
        since=export.parse_time(since, "--since"),
        until=export.parse_time(until, "--until"),
        project=project,
        run=run,
        dataset=dataset,
        protection=protection,
        is_refused=refused,
        is_unapproved_code=unapproved_code,
    )
    if calls_verify and (selection != export.Selection() or last or output_format != Format.TABLE):
        raise ConfigError("verify checks the whole log, so it takes no filter or format", hint="fl site log verify")
    if calls_verify:
        return 0
    if as_json and output_format != Format.TABLE:
        raise ConfigError(f"--json and --format {output_format} exclude each other", hint="choose one")
    site = _open(home)
    if dataset:
        _warn_of_former_names(site, dataset)
    reader = Reader(site.egress)
    if output_format == Format.TABLE and not as_json:
        _print_latest(site, reader, selection, last or DEFAULT_ROWS)
        return 0
    write = export.as_json if as_json else export.as_csv if output_format == Format.CSV else export.as_json_lines
    if last:
        sys.stdout.writelines(write(_latest(site, reader, selection, last)))
        return 0
    with _progress("exporting the egress log") as progress:
        sys.stdout.writelines(write(filter(selection.matches, reader.forward(progress))))
    for finding in reader.open_findings:
        console.warn(f"the egress log has a gap: {finding.text}")
    return int(bool(reader.open_findings))


@log.command("verify")
def _verify_log(context: typer.Context, home: HomeOption = None, as_json: AsJson = False) -> int:
    """Verify the hash chain of the whole egress log.

    Exits with status 1 if the log has a gap that the owner has not accepted.
    """
    from edge.owner.egress.reader import Reader

    assert context.parent
    site = _open(home or context.obj)
    return _verify(Reader(site.egress), as_json=as_json or context.parent.params["as_json"])


@log.command()
def accept(
    context: typer.Context,
    reason: Annotated[str, typer.Option(help="What happened to the log; recorded in it.")],
    home: HomeOption = None,
) -> None:
    """Accept a gap in the egress log, so that the site continues.

    The damaged file is kept. The gap and this decision stay in the log and in every report.
    """
    from edge.owner.egress import acceptance

    with _progress("verifying the egress log") as progress:
        accepted = acceptance.accept(_open(home or context.obj), reason, progress)
    for finding in accepted:
        console.say(f"accepted: {finding.text}")
    if not accepted:
        console.say("the egress log has no gap to accept")


def report(
    home: HomeOption = None,
    out: Annotated[Path, typer.Option(help="The file to write.")] = Path("site-report.html"),
    since: SinceOption = None,
    until: UntilOption = None,
) -> None:
    """Write an HTML report on what left this site.

    The page is for a data protection officer: who asked for what and why, what was sent with which protection, what was
    refused, and whether the log is complete. It is one file, and contains no record's content.
    """
    from edge.owner.approvals import states
    from edge.owner.egress import export
    from edge.reports import egress_report as page

    period = export.Selection(since=export.parse_time(since, "--since"), until=export.parse_time(until, "--until"))
    site = _open(home)
    with _progress("reading the egress log") as progress:
        findings = page.write(site, out, period, progress, states=states.for_report(site))
    for finding in findings:
        console.warn(f"the egress log has a gap: {finding.text}")
    console.say(f"wrote {out}")


def _open(option: Path | None) -> Home:
    """Return the state directory. A copy of ``egress/`` alone is enough."""
    home = home_of(option)
    if not home.egress.is_dir():
        home.site()
    return home


def _warn_of_former_names(home: Home, dataset: str) -> None:
    from edge.owner.approvals import dataset_identity

    for name in sorted(dataset_identity.names_of(home, dataset) - {dataset}):
        console.warn(f"the dataset {dataset} was renamed; for its earlier entries, repeat this with --dataset {name}")


def _verify(reader: Reader, *, as_json: bool) -> int:
    from edge.owner.egress.log import ACCEPT

    with _progress("verifying the egress log") as progress:
        for _ in reader.forward(progress):
            pass
    last, problems = reader.last, reader.open_findings
    if as_json:
        findings = [{"finding": found.text, "accepted": found.accepted} for found in reader.findings]
        end = last and {key: last[key] for key in ("seq", "time", "check")}
        console.print_json({"ok": not problems, "entries": reader.count, "last": end, "findings": findings})
        return int(bool(problems))
    rows = [("intact entries", f"{reader.count:,}")]
    if last:
        rows += [("last entry", f"{last['seq']:,} at {last['time']}"), ("its checksum", last["check"])]
    for found in reader.findings:
        if by := found.accepted:
            rows.append(("accepted gap", f"{found.text} ({by.get('user')}, {by['time']}: {by.get('reason')})"))
        else:
            rows.append(("gap", found.text))
    _print_table(("", ""), rows if reader.findings else [*rows, ("gaps", "none")])
    if problems:
        raise FLError(
            f"the egress log in {reader.directory} is not intact: {problems[0].text}",
            hint=f"find out what happened, then: {ACCEPT}",
        )
    return 0


def _latest(
    home: Home, reader: Reader, selection: Selection, count: int, *, with_steps: bool = True
) -> list[dict[str, object]]:
    """Return the last selected entries, oldest first, and warn of what is known to be wrong."""
    from edge.owner.egress import ledger_guard
    from edge.owner.egress.summary import is_silent_step

    with console.busy("searching the egress log"):
        found = (entry for entry in reader.backward() if with_steps or not is_silent_step(entry))
        entries = list(itertools.islice(filter(selection.matches, found), count))[::-1]
    for alert in ledger_guard.alerts(home):
        console.warn(alert)
    if not reader.is_end_intact() or any("damaged" in entry for entry in entries):
        console.warn("the egress log was changed; find the location with fl site log verify")
    return entries


def _print_latest(home: Home, reader: Reader, selection: Selection, count: int) -> None:
    from edge.owner.egress import export

    entries = _latest(home, reader, selection, count + 1, with_steps=selection.protection is not None)
    if not entries:
        console.say("nothing has been logged yet" if selection == export.Selection() else "no entry matches")
        return
    _print_table(export.TABLE_COLUMNS, [export.table_row(entry) for entry in entries[-count:]])
    if len(entries) > count:
        console.say(f"these are the latest {count:,}; --last N shows more, and --format csv exports all")


def _print_table(columns: tuple[str, ...], rows: list[tuple[str, str]] | list[list[str]]) -> None:
    console.print_table(columns, [[printable(cell) for cell in row] for row in rows])


@contextlib.contextmanager
def _progress(what: str) -> Iterator[Progress]:
    with console.busy(what) as update:
        yield lambda done, total: update(f"{what}: {done / total:.0%}", done, total)
