"""What a trainer may tell a rehearsal, besides its result. All of it is optional, and no site asks for it."""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import hashlib
from collections.abc import Iterator, Mapping

from fl.data import data_warnings


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Sets:
    """A round's two sets. A digest ignores the order of the examples, and is empty if it is unknown."""

    training: str
    evaluation: str
    do_overlap: bool


@dataclasses.dataclass(slots=True, kw_only=True)
class Evidence:
    """Distinguishes a faulty training from a correct one that gives the same result for any model or seed."""

    starts_from_given: bool = False
    """Whether an optimiser was seen to start from the global model. A convex problem may still forget it."""

    generators: dict[str, str] = dataclasses.field(default_factory=dict)
    """By library, a digest of the global generator after the training."""

    def note_generators(self, states: Mapping[str, object]) -> None:
        """Record the generators' states."""
        for library, state in states.items():
            self.generators[library] = hashlib.sha256(repr(state).encode()).hexdigest()


_wanted: contextvars.ContextVar[Evidence | None] = contextvars.ContextVar("evidence", default=None)


def wanted() -> Evidence | None:
    """Return the record to fill in, during a rehearsal."""
    return _wanted.get()


@contextlib.contextmanager
def collecting() -> Iterator[Evidence]:
    """Ask the enclosed training for its evidence."""
    evidence = Evidence()
    token = _wanted.set(evidence)
    try:
        yield evidence
    finally:
        _wanted.reset(token)


def refuse(problem: str, hint: str) -> None:
    """End a run because of a fault that a rehearsal examines further. A rehearsal therefore gets a warning."""
    if wanted() is None:
        data_warnings.refuse(problem, public=problem, hint=hint)
    else:
        data_warnings.warn(f"{problem}; {hint}", public=f"{problem}; {hint}")
