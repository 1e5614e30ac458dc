"""Progress output for ``fl sim sweep``: one bar for all runs on a terminal, periodic lines otherwise."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from fl import console
from fl.metrics import loss_name
from simulations.outcome import Outcome
from simulations.progress import bars
from simulations.progress_line import Progress
from simulations.sweep.pool import Failed, RunEvent

if TYPE_CHECKING:
    from rich.progress import Progress as Bars


LINE_EVERY_S = 10.0
"""Interval between progress lines. Each finished run also gets a line."""


@contextlib.contextmanager
def show_progress(rounds: Mapping[str, int], *, quiet: bool) -> Iterator[Callable[[str, RunEvent], None]]:
    """Yield a callback that displays the runs' events in the form that suits the output stream."""
    if quiet or not rounds:
        yield lambda name, event: None
    elif console.err.is_terminal and any(rounds.values()):  # analyses have no rounds for a bar
        with bars() as drawn:
            yield _Bar(rounds, drawn)
    else:
        yield _Lines(rounds)


class _Tracker:
    """Tracks progress, and prints a line for each finished run; the base class of the displays.

    Args:
        rounds: The number of rounds of each run.
    """

    def __init__(self, rounds: Mapping[str, int]) -> None:
        self.rounds, self._done, self._ended = rounds, dict.fromkeys(rounds, 0), 0
        self._before, self._began_s = 0, time.monotonic()

    def __call__(self, name: str, event: RunEvent) -> None:
        is_first = not self._done[name]
        self._done[name] = event.round if isinstance(event, Progress) else self.rounds[name]
        if isinstance(event, Progress):
            self._before += event.round - 1 if is_first and event.round else 0  # rounds completed before a resume
        else:
            self._ended += 1
            console.say(_line(name, event))
        self.draw()

    @property
    def done(self) -> int:
        """Completed rounds of all runs."""
        return sum(self._done.values())

    @property
    def total(self) -> int:
        """Planned rounds of all runs."""
        return sum(self.rounds.values())

    @property
    def facts(self) -> str:
        """How many runs have ended."""
        return f"{self._ended} of {len(self.rounds)} runs"

    @property
    def left_s(self) -> float | None:
        """Estimated remaining seconds at the current rate."""
        new = self.done - self._before
        return (self.total - self.done) * (time.monotonic() - self._began_s) / new if new > 0 else None

    def draw(self) -> None:
        """Refresh the display."""


class _Bar(_Tracker):
    """A bar for all runs, and a line above it for each finished run."""

    def __init__(self, rounds: Mapping[str, int], drawn: Bars) -> None:
        super().__init__(rounds)
        self._drawn = drawn
        self._bar = drawn.add_task("sweep", total=self.total, facts=self.facts)

    def draw(self) -> None:
        self._drawn.update(self._bar, completed=self.done, facts=self.facts)


class _Lines(_Tracker):
    """A line for each finished run, and a periodic progress line."""

    _printed_s = time.monotonic()

    def draw(self) -> None:
        if time.monotonic() - self._printed_s < LINE_EVERY_S or self.done == self.total:
            return
        self._printed_s = time.monotonic()
        left = f", {console.human_seconds(self.left_s)} left" if self.left_s is not None else ""
        console.say(f"{self.done} of {self.total} rounds, {self.facts}{left}")


def _line(name: str, ended: Outcome | Failed) -> str:
    if isinstance(ended, Failed):
        return f"{name}: failed: {ended.message}{f' ({ended.hint})' if ended.hint else ''}"
    figures = ended.figures
    keys = ("accuracy", loss_name(figures), "simulated_hours")
    shown = [f"{ended.label(key)} {figures[key]:.4g}" for key in keys if key in figures]
    return f"{name}: {', '.join(shown) or ended.status}"
