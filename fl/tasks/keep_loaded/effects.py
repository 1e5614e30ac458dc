"""Records what a reader or ``Task.model`` does besides returning its result, so that each request can repeat it."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
from collections.abc import Iterator

from fl.data import data_warnings
from fl.tasks.data import fingerprints, holdout_marks
from fl.tasks.interface.site import Site
from fl.tasks.runtime.determinism import one_at_a_time

PER_REQUEST = ("round", "state")
"""The fields of ``Site`` that change during a run."""


@dataclasses.dataclass(slots=True)
class Effects:
    """The side effects of one call."""

    warnings: list[data_warnings.DataWarning] = dataclasses.field(default_factory=list)
    fingerprint: str = ""
    applies_holdout: bool = False
    threads: int = 0
    """The argument of ``torch.set_num_threads``, if the call has changed their number."""
    uses_request: bool = False
    """Whether the call has read one of ``PER_REQUEST``, so that its result must not stay loaded."""

    def repeat(self) -> None:
        """Apply the effects to the current request."""
        for warning in self.warnings:
            data_warnings.warn(warning.message, public=warning.public)
        if self.fingerprint and (recording := fingerprints.active_recording.get()):
            recording.fingerprint = self.fingerprint
        if self.applies_holdout:
            holdout_marks.note_applied()
        if self.threads:
            sys.modules["torch"].set_num_threads(self.threads)


@contextlib.contextmanager
def recorded() -> Iterator[Effects]:
    """Yield the effects of the block, which are complete after it. They also apply as usual."""
    effects = Effects()
    applied: list[bool] = []
    torch = sys.modules.get("torch")
    threads = torch.get_num_threads() if torch else 0
    token = holdout_marks.applied_marks.set(applied)
    try:
        with (
            one_at_a_time,
            _watching_sites(effects),
            data_warnings.collect() as effects.warnings,
            fingerprints.record() as recording,
        ):
            yield effects
        effects.fingerprint = recording.fingerprint
        if torch and torch.get_num_threads() != threads:
            effects.threads = torch.get_num_threads()
    finally:
        holdout_marks.applied_marks.reset(token)
        effects.applies_holdout = bool(applied)
        effects.repeat()


@contextlib.contextmanager
def _watching_sites(effects: Effects) -> Iterator[None]:
    """Watch the class, because a task can also reach a site through ``current_site`` or an object that it holds."""
    slots = {name: vars(Site)[name] for name in PER_REQUEST}

    def watched(name: str) -> property:
        def get(site: Site) -> object:
            effects.uses_request = True
            return slots[name].__get__(site)

        return property(get, slots[name].__set__)

    try:
        for name in slots:
            setattr(Site, name, watched(name))
        yield
    finally:
        for name, slot in slots.items():
            setattr(Site, name, slot)
