"""``round-times.json``: where the site's time went in the latest round of recent runs.

The runner writes the file and ``fl site status`` shows it. The centre never gets it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections import Counter
from collections.abc import Mapping

from edge.home import Home
from fl.config import load, to_dict
from fl.config.names import printable
from fl.console import human_seconds
from fl.errors import FLError, StorageError
from fl.protocol import time_parts
from fl.system.files import write_atomic

FILE = "round-times.json"
RUNS_RETAINED = 3


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteRound:
    """The sum of a round's tasks at this site."""

    run: str
    round: int | None = None
    """``None`` for a Flower app."""
    is_first: bool = False
    """Whether it is the run's first round since the runner started."""
    parts_s: Mapping[str, float] = dataclasses.field(default_factory=dict)
    not_kept: str = ""
    """Why the process that trained did not stay."""


class Recorder:
    """Adds up the tasks of each run's current round, and saves the round once the site has trained in it."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._saved = read(home)
        self._open: dict[str, tuple[SiteRound, bool]] = {}
        """By run: its round, and whether the site has trained in it."""

    def add(self, task: SiteRound, *, starts_round: bool, trains: bool) -> None:
        """Add one task to its round."""
        current, has_trained = self._open.get(task.run, (None, False))
        if starts_round:
            is_first = current is None or (current.is_first and not has_trained)
            current = dataclasses.replace(task, is_first=is_first, parts_s={})
            has_trained = False
        if current is None or current.round != task.round:
            return
        sums_s = Counter(current.parts_s) + Counter(task.parts_s)
        parts_s = {part: round(seconds, 3) for part, seconds in sums_s.items()}
        current = dataclasses.replace(current, parts_s=parts_s, not_kept=task.not_kept if trains else current.not_kept)
        self._open[task.run] = current, has_trained or trains
        if has_trained or trains:
            self._save(current)

    def _save(self, current: SiteRound) -> None:
        others = [saved for saved in self._saved if saved.run != current.run]
        self._saved = [current, *others][:RUNS_RETAINED]
        text = json.dumps([to_dict(saved) for saved in self._saved])
        with contextlib.suppress(StorageError):  # a full disk must not fail a task that has replied
            write_atomic(self._home.path / FILE, text, mode=0o600, sync=False)


def read(home: Home) -> list[SiteRound]:
    """Return the rounds, the most recent first. A missing or damaged file has none."""
    try:
        return [load(SiteRound, saved) for saved in json.loads((home.path / FILE).read_text(encoding="utf-8"))]
    except (OSError, ValueError, TypeError, AttributeError, FLError):
        return []


def describe(saved: SiteRound) -> str:
    """Format a round for ``fl site status``."""
    number = "" if saved.round is None else f", round {saved.round}"
    text = f"run {saved.run}{number}: {human_seconds(sum(saved.parts_s.values()))}"
    if parts := time_parts.describe(saved.parts_s):
        text += f" ({parts})"
    return printable("; ".join([text, *_advice(saved)]))


def _advice(saved: SiteRound) -> list[str]:
    """Return the causes that the centre cannot see in a masked or private run."""
    parts_s = saved.parts_s
    if saved.is_first:
        return []
    notable_s = time_parts.NOTABLE_SHARE * sum(parts_s.values())
    advice = []
    # Not only for a long round, because the centre's round is longer than the site's, and its advice refers to this.
    if saved.not_kept and parts_s.get("starting", 0.0) + parts_s.get("loading", 0.0) >= max(1.0, notable_s):
        advice.append(f"each task starts a new process: {saved.not_kept}")
    if "training" in parts_s and time_parts.is_mostly_overhead(parts_s):
        if parts_s.get("batches", 0.0) >= notable_s:
            advice.append("training waits for batches: it needs more loader workers (num_workers), and CPUs for them")
        if parts_s.get("evaluation", 0.0) >= notable_s:
            advice.append("the researcher can evaluate less often with evaluation.sites_every")
    return advice
