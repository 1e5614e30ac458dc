"""The durable rollout state of one model at a site, and its transitions. No I/O.

::

    install ─► loading ─► shadow ─► active ─► rolled_back      the site's decision, or its owner's
                  └──────────┴─► failed
    any version that the centre withdraws ─► withdrawn

``latest`` only increases, and ``failed``, ``rolled_back`` and ``withdrawn`` are final. Together they refuse every
release that is older than one already installed, or that has failed.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from fl.errors import RefusedError
from fl.serving.directory import State, Version
from fl.serving.release import Release

FINAL_STATES = ("failed", "rolled_back", "withdrawn")
EVENTS_RETAINED = 20


@dataclasses.dataclass(frozen=True, slots=True)
class Reason:
    """Why a state was entered.

    Attributes:
        text: For the owner, and for the centre with ``serving.share_metrics``.
        without_metrics: For the centre otherwise, if ``text`` has measured values.
    """

    text: str = ""
    without_metrics: str = ""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Installed:
    """A version in the model directory.

    Attributes:
        release: Its verified release.
        key: Its signer's public key.
        since_s: Unix time of its installation, or of its activation.
        is_restored: Whether it became active again through a rollback.
    """

    release: Release
    key: str
    since_s: float
    is_restored: bool = False

    @property
    def number(self) -> int:
        """The release number."""
        return self.release.number


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """One transition, for the owner's history."""

    at_s: float
    number: int
    state: str
    reason: str = ""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Rollout:
    """The versions of one model.

    Attributes:
        active: The version that answers requests.
        previous: The version that is retained for a rollback.
        candidate: The version that is loading or in shadow mode.
        latest: The highest number that was ever installed.
        digest: Its digest.
        state: Its state, as in ``ServedModel``.
        reason: Why it is in that state.
        since_s: Unix time at which it entered that state.
        events: The most recent transitions.
    """

    active: Installed | None = None
    previous: Installed | None = None
    candidate: Installed | None = None
    latest: int = 0
    digest: str = ""
    state: str = ""
    reason: Reason = Reason()
    since_s: float = 0.0
    events: tuple[Event, ...] = ()

    @property
    def versions(self) -> tuple[Installed, ...]:
        """The installed versions, the active one first."""
        return tuple(version for version in (self.active, self.candidate, self.previous) if version)

    def for_servers(self) -> State:
        """Return the contents of ``state.json``."""
        active, shadow, previous = (
            None if version is None else Version(number=version.number, digest=version.release.digest)
            for version in (self.active, self.candidate, self.previous)
        )
        return State(active=active, shadow=shadow, previous=previous)

    def wants(self, release: Release) -> bool:
        """Return whether a release has yet to be installed.

        Raises:
            RefusedError: If its number is lower than ``latest``, has failed, or was used for another file.
        """
        name = f"release {release.number} of {release.alias}"
        digests = {self.latest: self.digest} | {version.number: version.release.digest for version in self.versions}
        if digests.get(release.number, release.digest) != release.digest:
            raise RefusedError(f"{name} was already installed with another digest", hint="release it with a new number")
        if any(version.number == release.number for version in self.versions):
            return False
        if release.number < self.latest:
            raise RefusedError(
                f"{name} is older than release {self.latest}, which this site has already installed",
                hint="release that model again, which gives it a higher number",
            )
        if release.number == self.latest and self.state in FINAL_STATES:
            outcome = {"failed": "has failed", "rolled_back": "was rolled back", "withdrawn": "was withdrawn"}
            raise RefusedError(f"{name} {outcome[self.state]} at this site", hint="make a new release")
        return True

    def install(self, release: Release, key: str, now_s: float) -> Rollout:
        """Make a release the candidate, in place of an earlier candidate."""
        candidate = Installed(release=release, key=key, since_s=now_s)
        after = dataclasses.replace(self, candidate=candidate, latest=release.number, digest=release.digest)
        return after._enter(release.number, "loading", Reason(), now_s)

    def start_shadow(self, now_s: float) -> Rollout:
        """Start the candidate's shadow period."""
        return self._enter(self.latest, "shadow", Reason(), now_s)

    def activate(self, now_s: float) -> Rollout:
        """Make the candidate active, and retain the active version."""
        assert self.candidate is not None
        active = dataclasses.replace(self.candidate, since_s=now_s)
        after = dataclasses.replace(self, active=active, previous=self.active, candidate=None)
        return after._enter(active.number, "active", Reason(), now_s)

    def remove(self, is_removed: Callable[[Installed], bool], state: str, reason: Reason, now_s: float) -> Rollout:
        """Remove versions. The retained version replaces the active one."""
        after = self
        for role in ("candidate", "previous", "active"):
            version = getattr(self, role)
            if version is not None and is_removed(version):
                after = dataclasses.replace(after, **{role: None})._enter(version.number, state, reason, now_s)  # type: ignore[arg-type]
        if after.active is None and after.previous is not None:
            restored = dataclasses.replace(after.previous, is_restored=True)
            after = dataclasses.replace(after, active=restored, previous=None)
        return after

    def reject(self, number: int, reason: Reason, now_s: float) -> Rollout:
        """Remove a version for good: a candidate fails, and an active version is rolled back."""
        state = "failed" if self.candidate and self.candidate.number == number else "rolled_back"
        return self.remove(lambda version: version.number == number, state, reason, now_s)

    def withdraw(self, numbers: frozenset[int], now_s: float) -> Rollout:
        """Remove the versions that the centre has withdrawn."""
        after = self.remove(lambda version: version.number in numbers, "withdrawn", Reason(), now_s)
        if after.latest in numbers and after.state not in FINAL_STATES:
            return after._enter(after.latest, "withdrawn", Reason(), now_s)
        return after

    def _enter(self, number: int, state: str, reason: Reason, now_s: float) -> Rollout:
        event = Event(at_s=now_s, number=number, state=state, reason=reason.text)
        after = dataclasses.replace(self, events=(*self.events[1 - EVENTS_RETAINED :], event))
        if number != self.latest:
            return after
        return dataclasses.replace(after, state=state, reason=reason, since_s=now_s)
