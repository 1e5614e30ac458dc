"""The mean round of a run, divided into parts; ``fl.journal.critical_path`` divides each round."""

from __future__ import annotations

import dataclasses
import itertools
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fl.config.run_kinds import is_masked
from fl.protocol import time_parts
from fl.report import formatting
from fl.report.overheads import Overhead, overheads

if TYPE_CHECKING:
    from fl.journal.critical_path import RoundPath
    from fl.journal.state import RunState

MAX_ROUNDS = 100
"""The mean covers only the latest rounds, because the centre computes it for each batch of events."""
SLOW_TRAINING_S = 20.0
"""From this time per round, training on one CPU thread gets a note."""
_UNDIVIDED = "the centre cannot separate training from starting, transfer and loading"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundTime:
    """Where the time of a mean round went."""

    rounds: int
    """The number of rounds in the mean."""
    is_warm_up: bool = False
    """Whether these are first rounds after a start or a resume, which count only while there are no others."""
    is_simulated: bool = False
    total_s: float
    parts_s: Mapping[str, float]
    """The seconds of each part that was measured. They add up to ``total_s``."""
    note: str = ""
    """What the part ``undivided`` contains, and why; or that slow training used one CPU thread."""
    overheads: tuple[Overhead, ...] = ()
    """The causes, the largest first, if training is less than half of a long round."""

    @property
    def basis(self) -> str:
        """The rounds that the figures describe."""
        if self.is_warm_up:
            return f"{formatting.plural(self.rounds, 'round')} with the run's start"
        return f"{formatting.plural(self.rounds, 'round')} after the first"

    @property
    def headline(self) -> str:
        """The share of training."""
        training_s = self.parts_s.get("training", 0.0) + self.parts_s.get("undivided", 0.0)
        bound = "at most " if "undivided" in self.parts_s else ""
        return f"Training is {bound}{100 * training_s / self.total_s:.0f} % of a round"

    def segments(self) -> list[tuple[str, str, float, float]]:
        """Return each part's key, label, start and length in seconds."""
        starts_s = itertools.accumulate(self.parts_s.values(), initial=0.0)
        return [
            (part, time_parts.LABELS.get(part, part), start_s, seconds)
            for (part, seconds), start_s in zip(self.parts_s.items(), starts_s, strict=False)
        ]

    def rows(self) -> list[tuple[str, str]]:
        """Return rows for a table of results."""
        text = formatting.seconds(self.total_s) + (" simulated" if self.is_simulated else "")
        if parts := time_parts.describe(self.parts_s):
            text += f" ({parts})"
        if self.note:
            text += f"; {self.note}"
        rows = [("first round" if self.is_warm_up else "mean round", text)]
        return rows + [("overhead", f"{overhead.why}; {overhead.fix}") for overhead in self.overheads]


def round_time(state: RunState, config: Mapping[str, Any]) -> RoundTime | None:
    """Return the mean of the latest finished rounds; ``None`` without one, or if a simulation has no times."""
    from fl.journal.critical_path import parts_of

    newest_first = itertools.islice(reversed(state._critical_path.rounds.items()), MAX_ROUNDS + 1)
    unfinished = 0 if state.status == "completed" else 1
    finished = [
        path
        for number, path in list(newest_first)[unfinished:][:MAX_ROUNDS]
        if state.rounds[number].committed and state.rounds[number].phase not in ("query", "evaluate")
    ]
    paths = [path for path in finished if not path.is_warm_up] or finished
    steps_s: dict[str, float] = defaultdict(float)
    for path in paths:
        for step, seconds in path.steps_s.items():
            steps_s[step] += seconds / len(paths)
    parts_s = parts_of(steps_s)
    is_simulated = config.get("simulation") is not None
    if not parts_s or (is_simulated and "undivided" in parts_s):  # that may be the simulator's own time
        return None
    is_warm_up = paths[0].is_warm_up
    has_advice = not (is_simulated or is_warm_up or state.is_app) and time_parts.is_mostly_overhead(parts_s)
    note = _note(config, is_app=state.is_app) if "undivided" in parts_s else ""
    if not (note or is_simulated) and parts_s.get("training", 0.0) >= SLOW_TRAINING_S:
        note = _about_threads(paths, config)
    return RoundTime(
        rounds=len(paths),
        is_warm_up=is_warm_up,
        is_simulated=is_simulated,
        total_s=round(sum(parts_s.values()), 3),
        parts_s=parts_s,
        note=note,
        overheads=overheads(steps_s, paths, config) if has_advice else (),
    )


def _about_threads(paths: Sequence[RoundPath], config: Mapping[str, Any]) -> str:
    is_on_cpu = any(path.last_update and path.last_update.report.get("device") == "cpu" for path in paths)
    if is_on_cpu and config.get("training", {}).get("cpu_threads") == 1:
        return "the slowest site trained on one CPU thread, so raise training.cpu_threads if it has more cores"
    return ""


def _note(config: Mapping[str, Any], *, is_app: bool) -> str:
    if is_app:
        return f"for a Flower app, {_UNDIVIDED}"
    owners = ", but fl site status shows them to each owner"
    if is_masked(config):
        return f"with [secagg], the centre cannot separate starting, transfer, loading, training and evaluation{owners}"
    if config.get("privacy") is not None:
        return f"with [privacy], {_UNDIVIDED}{owners}"
    return f"without valid times from a round's slowest site, {_UNDIVIDED}"
