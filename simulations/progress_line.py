"""A simulation's progress: read from its journal, as text, and as one line that a notebook updates in place."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from fl import console
from fl.journal import events
from fl.journal.event_log import Journal
from fl.journal.state import Record
from fl.metrics import loss_name
from fl.report import formatting
from fl.report.summary import sums_done
from fl.system.text import counted
from simulations.world.clock import VirtualTime

UPDATE_EVERY_S = 0.25
"""Faster rounds are not all shown, because Jupyter limits the rate of messages."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """A simulation's progress.

    Attributes:
        round: The last committed round.
        rounds: The planned number of rounds.
        metrics: The last evaluation's metrics, or the last round's training metrics.
        rounds_per_s: The rate since this process started or resumed the run.
        simulated_s: Simulated seconds since the run began; ``None`` without simulated time.
        evaluated: The names in ``metrics`` that come from an evaluation; the others were measured on training data.
        data_warnings: The sites' warnings about their data so far, by site.
        sums: The completed sums of an analysis, which has no rounds.
    """

    round: int
    rounds: int
    metrics: Mapping[str, float]
    rounds_per_s: float
    simulated_s: float | None
    evaluated: frozenset[str] = frozenset()
    data_warnings: Mapping[str, Sequence[str]] = dataclasses.field(default_factory=dict)
    sums: int = 0

    @property
    def left_s(self) -> float:
        """Estimated remaining seconds at the current rate."""
        return (self.rounds - self.round) / self.rounds_per_s if self.rounds_per_s else 0.0


def facts(progress: Progress) -> list[str]:
    """Return the speed, the main metric and the simulated time, where available."""
    parts = [f"{progress.rounds_per_s:.3g} rounds/s"]
    if name := next((name for name in ("accuracy", loss_name(progress.metrics)) if name in progress.metrics), None):
        label = formatting.labelled(name, is_training=name not in progress.evaluated)
        parts.append(f"{label} {formatting.metric(name, progress.metrics[name])}")
    if progress.simulated_s:
        parts.append(f"{console.human_seconds(progress.simulated_s)} simulated")
    return parts


def is_notebook() -> bool:
    """Whether this process is a Jupyter kernel."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


@contextlib.contextmanager
def in_notebook(name: str) -> Iterator[Callable[[Progress], None]]:
    """Yield a progress callback for ``simulate`` in a Jupyter kernel."""
    text = f"{name}: started"
    handle = importlib.import_module("IPython.display").display({"text/plain": text}, raw=True, display_id=True)
    shown_s = 0.0

    def report(progress: Progress) -> None:
        nonlocal text, shown_s
        text = f"{name}: {_line(progress)}"
        is_slow = 0 < progress.rounds_per_s < 1 / UPDATE_EVERY_S
        if is_slow or time.monotonic() - shown_s >= UPDATE_EVERY_S:
            handle.update({"text/plain": text}, raw=True)
            shown_s = time.monotonic()

    try:
        yield report
    finally:
        handle.update({"text/plain": text}, raw=True)


def _line(progress: Progress) -> str:
    if not progress.rounds:
        return f"{counted(progress.sums, 'sum')} completed"
    parts = [f"round {progress.round} of {progress.rounds}", *facts(progress)]
    if progress.left_s:
        parts.append(f"{console.human_seconds(progress.left_s)} left")
    return ", ".join(parts)


class ProgressReporter:
    """A journal listener that reports progress after each round, each evaluation, and each sum of an analysis."""

    def __init__(self, journal: Journal, report: Callable[[Progress], None], virtual: VirtualTime | None) -> None:
        self._journal, self._report, self._virtual = journal, report, virtual
        self._started, self._before = time.perf_counter(), journal.state.committed_rounds
        self._metrics: Mapping[str, float] = {}
        self._evaluated: frozenset[str] = frozenset()

    def __call__(self, record: Record) -> None:
        """Handle one journal record."""
        event, state = record.event, self._journal.state
        if isinstance(event, events.SumRecorded) and not state.planned_rounds:
            no_rounds: dict[str, Any] = {"round": 0, "rounds": 0, "metrics": {}, "rounds_per_s": 0.0}
            now_s = self._virtual.now_s if self._virtual else None
            self._report(
                Progress(**no_rounds, simulated_s=now_s, data_warnings=state.data_warnings, sums=sums_done(state))
            )
        if not isinstance(event, events.RoundCommitted | events.Evaluated):
            return
        self._metrics = {**self._metrics, **event.metrics} if isinstance(event, events.Evaluated) else event.metrics
        self._evaluated = self._evaluated.union(event.metrics) if isinstance(event, events.Evaluated) else frozenset()
        done = self._journal.state.committed_rounds
        created = self._journal.state.created
        assert created
        self._report(
            Progress(
                round=done,
                rounds=created.rounds,
                metrics=self._metrics,
                rounds_per_s=(done - self._before) / (time.perf_counter() - self._started),
                simulated_s=self._virtual.now_s if self._virtual else None,
                evaluated=self._evaluated,
                data_warnings=self._journal.state.data_warnings,
            )
        )
