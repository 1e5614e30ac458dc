"""Progress output for ``fl sim run`` and ``fl sim parity``: a bar on a terminal, periodic lines otherwise."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from fl import console
from fl.report.summary import NewWarnings, group_by_message
from fl.system.text import counted
from simulations.progress_line import Progress
from simulations.progress_line import facts as _facts

if TYPE_CHECKING:
    from rich.progress import Progress as Bars


LINE_EVERY_S = 10.0
"""Interval between progress lines; the last round always gets one."""


@contextlib.contextmanager
def show_progress(
    name: str, *, quiet: bool = False, is_analysis: bool = False, new_warnings: NewWarnings | None = None
) -> Iterator[Callable[[Progress], None]]:
    """Yield a progress callback for ``simulate``.

    Args:
        name: The run's name.
        quiet: Print nothing.
        is_analysis: Count sums instead of rounds.
        new_warnings: Records which of the sites' warnings have been printed.
    """
    if quiet:
        yield lambda progress: None
        return

    new = new_warnings or NewWarnings()
    with _print_engine_log(), (_display_sums if is_analysis else _display)(name) as show:

        def report(progress: Progress) -> None:
            for line in new.lines(group_by_message(progress.data_warnings)):
                console.warn(line)
            show(progress)

        yield report


@contextlib.contextmanager
def without_site_warnings() -> Iterator[None]:
    """Silence each simulated site's own log of its data warnings, because the run reports them grouped."""
    site_log = logging.getLogger("fl.data.data_warnings")
    was_disabled, site_log.disabled = site_log.disabled, True
    try:
        yield
    finally:
        site_log.disabled = was_disabled


@contextlib.contextmanager
def _print_engine_log() -> Iterator[None]:
    """Print the engine's log, which reports the chosen execution mode and the reason."""
    engine, handler = logging.getLogger("simulations.engine"), _ConsoleHandler()
    before = engine.level
    engine.addHandler(handler)
    engine.setLevel(logging.INFO)
    try:
        yield
    finally:
        engine.removeHandler(handler)
        engine.setLevel(before)


class _ConsoleHandler(logging.Handler):
    """Prints log records as the command's own messages."""

    def emit(self, record: logging.LogRecord) -> None:
        console.say(record.getMessage())


@contextlib.contextmanager
def _display_sums(name: str) -> Iterator[Callable[[Progress], None]]:
    """Count the sums of an analysis, whose total is not known in advance."""
    with console.busy(f"{name}: fitting") as update:
        yield lambda progress: update(f"{name}: {counted(progress.sums, 'sum')} completed")


@contextlib.contextmanager
def _display(name: str) -> Iterator[Callable[[Progress], None]]:
    if console.err.is_terminal:
        with bars() as drawn:
            bar = drawn.add_task(name, total=None, facts="")

            def draw(progress: Progress) -> None:
                drawn.update(bar, completed=progress.round, total=progress.rounds, facts=", ".join(_facts(progress)))

            yield draw
    else:
        lines = _Lines()
        yield lines
        lines.end()


def bars() -> Bars:
    """Return progress bars that count rounds and show a ``facts`` text and the remaining time."""
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    return Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("rounds"),
        TextColumn("{task.fields[facts]}"),
        TextColumn("left:"),
        TimeRemainingColumn(),
        console=console.err,
    )


class _Lines:
    """Prints a progress line periodically, and one for the last round."""

    def __init__(self) -> None:
        self._printed_round, self._printed_s = 0, float("-inf")
        self._last: Progress | None = None

    def __call__(self, progress: Progress) -> None:
        self._last = progress
        # The line of the last round waits for its evaluation.
        if time.monotonic() - self._printed_s >= LINE_EVERY_S and progress.round not in (
            self._printed_round,
            progress.rounds,
        ):
            self._print_line(progress)

    def end(self) -> None:
        if self._last and self._last.round != self._printed_round:
            self._print_line(self._last)

    def _print_line(self, progress: Progress) -> None:
        console.say(f"round {progress.round} of {progress.rounds}: {', '.join(_facts(progress))}")
        self._printed_round, self._printed_s = progress.round, time.monotonic()
