"""What the rehearsal and its processes exchange. Both are the user's own, so the files are pickles."""

from __future__ import annotations

import dataclasses
from pathlib import Path

from fl.projects.script import is_script
from fl.runfile import RunConfig
from fl.tasks.interface.rehearsal_evidence import Evidence, Sets


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One training. Models are files, named by the step that writes them."""

    name: str
    start: str
    """The global model. ``INITIAL`` is created on first use."""
    round: int = 1
    seed: int = 1


INITIAL = "initial"
HALFWAY = "halfway"
"""The initial model with half of the first update: another global model, whose statistics are still valid."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """The work of one process."""

    config: RunConfig
    data: Path
    models: Path
    state: Path
    steps: tuple[Step, ...]
    describes_sets: bool

    def path(self, suffix: str) -> Path:
        """Return the path of one of this order's files."""
        return (self.models / self.steps[0].name).with_suffix(suffix)

    @property
    def may_stay(self) -> bool:
        """Whether one process takes all steps. A script's does, because that is how it trains alone."""
        wants_to_stay = bool(self.config.run.keep_loaded) or is_script(self.config.task["name"])
        return wants_to_stay and not self.config.privacy

    @property
    def is_per_example(self) -> bool:
        """Whether sites sum per-example gradients instead of training, so that only the sets are rehearsed."""
        return self.config.privacy is not None and self.config.privacy.protects != "site"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """The result of a step."""

    start: Path
    model: Path
    loss: float | None
    device: str
    evidence: Evidence


@dataclasses.dataclass(slots=True, kw_only=True)
class OrderOutcome:
    """The results of an order."""

    trainings: list[Training] = dataclasses.field(default_factory=list)
    sets: Sets | None = None
    warnings: list[str] = dataclasses.field(default_factory=list)
    error: str = ""
    hint: str = ""
