"""``fl run report``: renders a run's journal as HTML, JSON, CSV or figures."""

from __future__ import annotations

import dataclasses
import enum
import shlex
import webbrowser
from pathlib import Path
from typing import Annotated, get_args

import typer

from fl import console
from fl.commands.options import JournalDirectory, OpenBrowser
from fl.errors import ConfigError
from fl.report.facts import Format
from fl.report.prices import NO_PRICES, read_prices


class Choice(enum.StrEnum):
    """The values of ``--format``."""

    HTML = "html"
    JSON = "json"
    CSV = "csv"
    PNG = "png"
    SVG = "svg"
    PDF = "pdf"
    TXT = "txt"
    ALL = "all"


def report(
    directory: JournalDirectory,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE|DIR", help="Output path. [dim]default: report.html in the journal[/]")
    ] = None,
    formats: Annotated[
        list[Choice] | None, typer.Option("--format", help="Output format; repeatable. [dim]default: html[/]")
    ] = None,
    prices: Annotated[
        Path | None, typer.Option(metavar="FILE.toml", help="File with a prices table, such as server.toml.")
    ] = None,
    open_it: OpenBrowser = False,
    as_json: Annotated[bool, typer.Option("--json", help="List the written files as JSON.")] = False,
    *,
    labels: Annotated[
        Path | None,
        typer.Option(
            "--labels-file", metavar="FILE.toml", help="File with a labels table, to replace an analysis's own."
        ),
    ] = None,
) -> None:
    """Write a report of a run.

    The report is a self-contained HTML page, or JSON, CSV and PNG files, made from the run's journal. An analysis,
    or a run with intervals, also has SVG and PDF figures, and its methods paragraph as txt.
    """
    from fl.report.export import PAPER_FORMATS, make_directory, relabelled, write_files
    from fl.report.facts.gather import gather

    chosen = _chosen(formats, out)
    is_new = out is not None and len(chosen) > 1 and not out.suffix and not out.exists()
    where, file = (directory, None) if out is None else (out, None) if is_new or out.is_dir() else (out.parent, out)
    if file and len(chosen) > 1:
        raise ConfigError(
            f"{file} is not a directory, and several formats cannot be written to one file",
            hint=f"mkdir {shlex.quote(str(file))}",
        )
    if open_it and "html" not in chosen:
        raise ConfigError("--open needs the HTML report", hint="add --format html")
    facts = gather(directory, prices=read_prices(prices) if prices else NO_PRICES)
    if labels:
        if not (facts.kind.has_estimates and facts.result):
            raise ConfigError(
                f"--labels-file is set, but {facts.run.name} is not a completed analysis", hint="leave it out"
            )
        facts = dataclasses.replace(facts, result=relabelled({"task": facts.config["task"], **facts.result}, labels))
    if Choice.ALL in (formats or ()) and not (facts.kind.has_estimates or facts.summary.evidence):
        chosen = [name for name in chosen if name not in PAPER_FORMATS]
    if is_new:
        make_directory(where)
    written = write_files(facts, chosen, where, file=file)
    if as_json:
        run = facts.run
        files = [{"format": name, "path": str(path)} for name, path in written]
        status = {"status": run.status, "condition": facts.condition.name}
        console.print_json({"run": run.name, **status, "rounds": run.rounds_committed, "files": files})
    else:
        for _, path in written:
            console.out.print(str(path), markup=False, soft_wrap=True)
    if open_it:
        page = next(path for name, path in written if name == "html")
        if not webbrowser.open(page.absolute().as_uri()):
            console.say(f"no browser was found; open {page} yourself")


def _chosen(formats: list[Choice] | None, out: Path | None) -> list[Format]:
    """Return the requested formats without duplicates; by default, the one that the output's suffix implies."""
    if formats is None:
        ending = out.suffix[1:] if out is not None and not out.is_dir() else ""
        formats = [Choice(ending) if ending in set(Choice) - {Choice.ALL, Choice.TXT} else Choice.HTML]
    if Choice.ALL in formats:
        formats = [choice for choice in Choice if choice is not Choice.ALL]
    return [name for name in get_args(Format) if name in formats]
