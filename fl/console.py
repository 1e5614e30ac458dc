"""Terminal output of the ``fl`` command: results go to stdout; progress, warnings and errors go to stderr.

An error is ``fl: error: <cause and location>``, then ``fl: hint: <fix>``, in lower case and without a full stop.
With ``--json``, the result or the error is one JSON document on stdout.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import json
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.table import Table as RichTable
from rich.text import Text

from fl.errors import FLError, RunError
from fl.system.json_types import to_json_types

out = Console(highlight=False, emoji=False)
err = Console(stderr=True, highlight=False, emoji=False)


WIDEST = 10_000
"""Maximum width of a table in columns; the terminal wraps longer lines."""


SILENCE_S = 2.0
"""Time without output after which ``busy`` logs its first line."""

LONG_SILENCE_S = 30.0
"""Time without output after which ``busy`` logs each further line."""

_last_output_s = 0.0
"""Monotonic time of the last ``say``."""


def say(text: str) -> None:
    """Print one line of progress on stderr."""
    global _last_output_s
    _last_output_s = time.monotonic()
    err.print(text, markup=False, soft_wrap=True)


def warn(text: str) -> None:
    """Print one warning on stderr."""
    say(f"warning: {text}")


@contextlib.contextmanager
def busy(what: str) -> Iterator[Callable[..., None]]:
    """Show progress: a progress bar on a terminal; otherwise one line after 2 s, and a heartbeat every 30 s.

    Yields:
        ``update(description, completed=0, total=None)``. Without a total, the bar pulses.
    """
    if err.is_terminal:
        from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

        columns = TextColumn("{task.description}", markup=False), BarColumn(), TimeElapsedColumn()
        with Progress(*columns, console=err, transient=True, redirect_stdout=out.is_terminal) as progress:
            bar = progress.add_task(what, total=None)
            yield lambda text, completed=0, total=None: progress.update(
                bar, description=text, completed=completed, total=total
            )
        return

    def update(text: str, completed: int = 0, total: int | None = None) -> None:
        nonlocal what
        what = text

    began, done = time.monotonic(), threading.Event()

    def log_heartbeats() -> None:
        silence_s = SILENCE_S
        while not done.wait(SILENCE_S / 10):
            if time.monotonic() - max(began, _last_output_s) >= silence_s * 0.9:
                say(f"{what} ({human_seconds(time.monotonic() - began)})")
                silence_s = LONG_SILENCE_S

    thread = threading.Thread(target=log_heartbeats, daemon=True)
    thread.start()
    try:
        yield update
    finally:
        done.set()
        thread.join()


def report_error(error: FLError, *, as_json: bool = False) -> None:
    """Print an error and its hint."""
    if as_json:
        print_json(error.as_dict())
        return
    err.print(Text.assemble(("fl: error:", "bold red"), " ", error.message), soft_wrap=True)
    if error.hint:
        err.print(Text.assemble(("fl: hint:", "bold"), " ", error.hint), soft_wrap=True)


def print_json(value: Any) -> None:
    """Print one JSON document on stdout. NaN and infinity, which JSON lacks, become ``null``."""
    text = json.dumps(to_json_types(value, keep_keys=True), indent=2, ensure_ascii=False, default=str, allow_nan=False)
    sys.stdout.write(text + "\n")


def print_text(text: str) -> None:
    """Print text that is already laid out on stdout, without markup or wrapping."""
    out.file.write(text + "\n")
    out.file.flush()


def print_runnable(what: object, facts: Mapping[str, Any], *, as_json: bool) -> None:
    """Print the summary of a valid run file or scenario, for the ``check`` commands."""
    if as_json:
        print_json(facts)
    else:
        summary = ", ".join(f"{key} {value}" for key, value in facts.items())
        out.print(f"{what} can be run: {summary}", markup=False, soft_wrap=True)


def check_finite(run: str, lost: Sequence[str], *, as_json: bool) -> None:
    """Fail a command whose run completed with a diverged model.

    Args:
        run: The run's name.
        lost: The metrics of the last evaluation that are not finite; see ``fl.metrics.last_not_finite``.
        as_json: Whether the metrics were already printed as JSON, so that only the exit status is set.

    Raises:
        RunError: If there are any.
    """
    if lost and as_json:
        import typer

        raise typer.Exit(RunError.exit_status)
    if lost:
        verb = "is" if len(lost) == 1 else "are"
        raise RunError(
            f"run {run} completed all rounds, but {' and '.join(lost)} of its last evaluation {verb} not finite"
        )


@dataclasses.dataclass(frozen=True, slots=True)
class Table:
    """Rows of text, for the terminal and for the macro ``data_table`` in ``parts.html``. No cell is read as markup.

    Attributes:
        columns: The headings. The terminal leaves them out if all are empty.
        rows: The cells.
        name: The table's key in a result.
        text_columns: The indices of the columns that are aligned to the left; the others are aligned to the right. If
            unset, the terminal aligns all to the left, and HTML follows the page's style.
        note: Says which rows are shown, if the table is abridged.
    """

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    _: dataclasses.KW_ONLY
    name: str = ""
    text_columns: frozenset[int] | None = None
    note: str = ""

    def is_text(self, column: int) -> bool:
        """Return whether the terminal aligns a column to the left."""
        return self.text_columns is None or column in self.text_columns

    def with_first(self, value: str) -> Table:
        """Return the table with those rows first that have a value in their second column."""
        return dataclasses.replace(self, rows=sorted(self.rows, key=lambda row: row[1] != value))

    def select(self, columns: Sequence[int]) -> Table:
        """Return the table with only these columns."""
        headings, *rows = (tuple(row[i] for i in columns) for row in (self.columns, *self.rows))
        left = self.text_columns and frozenset(new for new, old in enumerate(columns) if self.is_text(old))
        return dataclasses.replace(self, columns=headings, rows=tuple(rows), text_columns=left)

    def to_rich(self, *, title: str | None = None, colours: Mapping[str, str] | None = None) -> RichTable:
        """Lay out the table without borders. ``colours`` has the colours of the values in the column ``status``."""
        table = RichTable(title=title, title_justify="left", box=None, pad_edge=False, show_header=any(self.columns))
        for index, heading in enumerate(self.columns):
            table.add_column(Text(heading), justify="left" if self.is_text(index) else "right", overflow="fold")
        for row in self.rows:
            cells = [Text(cell) for cell in row]
            if colours:
                status = cells[self.columns.index("status")]
                status.stylize(colours.get(status.plain, ""))
            table.add_row(*cells)
        return table

    def lines(self, *, title: str | None = None) -> list[str]:
        """Return the table as plain text, at its full width and without trailing spaces."""
        drawn = io.StringIO()
        plain = Console(file=drawn, width=WIDEST, emoji=False, force_terminal=False, force_jupyter=False)
        plain.print(self.to_rich(title=title))
        return [line.rstrip() for line in drawn.getvalue().splitlines()]


def print_table(
    columns: Sequence[str], rows: Iterable[Sequence[str]], *, title: str | None = None, prose: bool = False
) -> None:
    """Print a borderless table on stdout, without truncating cells.

    With ``prose``, cells are word-wrapped to the terminal's width. Redirected output has no trailing spaces.
    """
    table = Table(columns, list(rows))
    if out.is_terminal:
        terminal = Console(file=out.file, width=out.width if prose else WIDEST, highlight=False, emoji=False)
        terminal.print(table.to_rich(title=title))
    else:
        out.file.write("".join(f"{line}\n" for line in table.lines(title=title)))


def human_bytes(size_bytes: float) -> str:
    """Format a size: ``1.4 MiB``.

    Example:
        >>> human_bytes(512), human_bytes(1_500_000)
        ('512 B', '1.4 MiB')
    """
    units = ["B", "KiB", "MiB", "GiB", "TiB"]
    power = 0
    while size_bytes >= 1024 and power < len(units) - 1:
        size_bytes, power = size_bytes / 1024, power + 1
    return f"{size_bytes:.0f} B" if power == 0 else f"{size_bytes:.1f} {units[power]}"


def human_seconds(seconds: float) -> str:
    """Format a duration: ``2 min 05 s``.

    Example:
        >>> human_seconds(0.25), human_seconds(125)
        ('0.2 s', '2 min 05 s')
    """
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes:02d} min" if hours else f"{minutes} min {rest:02d} s"
