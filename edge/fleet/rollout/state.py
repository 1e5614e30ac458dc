"""The persistent state of a rollout (``rollout.json``) and the history of rollouts, in the fleet's state directory."""

from __future__ import annotations

import dataclasses
import datetime
import json
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

from edge.fleet.config import Fleet
from edge.fleet.desired_state import DesiredState
from edge.fleet.rollout.waves import waves_of
from fl.config import load
from fl.errors import BusyError, ConfigError, InputError
from fl.system.files import Lock, write_atomic

FORMAT = 1

SiteStatus = Literal[
    "waiting",
    "staging",
    "staged",
    "releasing",
    "released",
    "waiting for approval",
    "done",
    "unchanged",
    "deferred",
    "failed",
    "unhealthy",
    "rolled back",
]
Status = Literal["running", "paused", "stopped", "completed", "rolled back"]

UNTOUCHED = ("waiting", "staging", "staged", "unchanged", "rolled back")
"""Statuses of sites whose release is the one from before the rollout."""


@dataclasses.dataclass(slots=True, kw_only=True)
class SiteState:
    """A site's progress in a rollout."""

    status: SiteStatus = "waiting"
    reason: str = ""
    """Explanation of the status."""
    before: int | None = None
    """The Helm revision from before this rollout; ``None`` if there was none."""
    is_known: bool = False
    """Whether ``before`` has been determined. The site is not rolled back otherwise."""
    is_enrolling: bool = False
    """Whether it got a join token in this rollout."""
    must_rejoin: bool = False
    """Whether ``apply --rejoin`` requested a join token that the site has not received yet."""
    changed: bool = False
    """Whether the rollout changed anything at the site."""
    seconds: float = 0.0
    """Total time spent on the site."""
    step: str = ""
    """The operation in progress."""


@dataclasses.dataclass(slots=True, kw_only=True)
class WaveState:
    """A wave."""

    name: str
    parallel: int
    sites: tuple[str, ...]
    is_done: bool = False


@dataclasses.dataclass(slots=True, kw_only=True)
class RolloutState:
    """A rollout."""

    format: int = FORMAT
    id: str
    fleet: str
    version: str
    digests: dict[str, str]
    """Digest of each site's desired state. A rollout can be resumed only if these are unchanged."""
    force: bool = False
    """Whether to ignore open rounds and maintenance windows."""
    status: Status = "running"
    reason: str = ""
    started: str
    ended: str = ""
    smoke: str = ""
    """Outcome of the smoke test; empty until it has run."""
    waves: tuple[WaveState, ...]
    sites: dict[str, SiteState]

    def of(self, *statuses: str) -> list[str]:
        """Sites with one of these statuses, in the file's order."""
        return [name for name, site in self.sites.items() if site.status in statuses]

    @property
    def unfinished(self) -> list[str]:
        """Sites that ``fl fleet resume`` would retry."""
        return self.of("deferred", "failed", "waiting for approval")

    def reopen(self) -> None:
        """Queue the unfinished sites for another attempt."""
        unfinished = self.unfinished
        for name in unfinished:
            self.sites[name].status = "waiting"
        for wave in self.waves:
            wave.is_done = wave.is_done and not any(name in unfinished for name in wave.sites)

    def counts(self) -> dict[str, int]:
        """How many sites have each status."""
        return dict(Counter[str](site.status for site in self.sites.values()))


def begin(fleet: Fleet, wanted: Mapping[str, DesiredState], *, force: bool) -> RolloutState:
    """Create the state for a new rollout to the selected sites."""
    sites = [site for site in fleet.sites if site.id in wanted]
    waves = tuple(
        WaveState(name=wave.name, parallel=wave.parallel, sites=tuple(names))
        for wave, names in waves_of(fleet.rollout.waves, sites)
    )
    started = datetime.datetime.now(datetime.UTC)
    return RolloutState(
        id=started.strftime("%Y%m%d-%H%M%S"),
        fleet=fleet.fleet.name,
        version=fleet.release.version,
        digests={name: desired.digest for name, desired in wanted.items()},
        force=force,
        started=now(),
        waves=waves,
        sites={site.id: SiteState() for site in sites},
    )


def now() -> str:
    """Return the current UTC time in ISO 8601 format."""
    return datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")


def _fields(state: Any) -> dict[str, Any]:
    return {name: value for name in state.__slots__ if (value := getattr(state, name)) is not None}


class Store:
    """One fleet's state directory: its lock, current rollout and history.

    Args:
        home: State directory for all fleets.
        fleet: Name of this fleet.
    """

    def __init__(self, home: Path, fleet: str) -> None:
        self.directory = home / fleet
        self.lock = Lock(self.directory / "lock", hint="fl fleet status shows the rollout; fl fleet pause pauses it")

    @property
    def log(self) -> Path:
        """Path of the worker's log, with pyinfra's output."""
        return self.directory / "worker.log"

    @property
    def is_locked(self) -> bool:
        """Whether a rollout or its worker holds the lock. The test takes the lock for an instant."""
        try:
            with Lock(self.lock.path):
                return False
        except BusyError:
            return True

    def create(self) -> None:
        """Create the directory."""
        self.directory.mkdir(parents=True, exist_ok=True, mode=0o700)

    def load(self) -> RolloutState | None:
        """The latest rollout, if there was one.

        Raises:
            InputError: If the file is damaged or from a newer version.
        """
        path = self.directory / "rollout.json"
        try:
            values: Any = json.loads(path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            raise InputError(f"cannot read {path}: {error}") from error
        if values.get("format") != FORMAT:
            raise InputError(f"{path} has format {values.get('format')}, this fl reads {FORMAT}")
        try:
            sites = {name: load(SiteState, site) for name, site in values.pop("sites").items()}
            return load(RolloutState, {**values, "sites": sites})
        except (ConfigError, KeyError) as error:
            raise InputError(f"{path} is damaged: {error}") from error

    def save(self, rollout: RolloutState) -> None:
        """Save the rollout atomically."""
        # This runs after each step of each site. Without indentation, json uses its much faster C encoder.
        write_atomic(self.directory / "rollout.json", json.dumps(rollout, default=_fields) + "\n", mode=0o600)

    def conclude(self, rollout: RolloutState) -> None:
        """Add a rollout that has ended to the history."""
        entry = {
            "id": rollout.id,
            "version": rollout.version,
            "status": rollout.status,
            "reason": rollout.reason,
            "started": rollout.started,
            "ended": rollout.ended,
            "smoke": rollout.smoke,
            "sites": rollout.counts(),
            "trouble": {name: site.reason for name, site in rollout.sites.items() if site.reason},
        }
        with (self.directory / "history.jsonl").open("a", encoding="utf-8") as file:
            file.write(json.dumps(entry) + "\n")

    def history(self) -> Iterator[dict[str, Any]]:
        """Yield finished rollouts, oldest first, skipping lines truncated by a crash."""
        try:
            lines = (self.directory / "history.jsonl").read_text(encoding="utf-8").splitlines()
        except FileNotFoundError:
            return
        for line in lines:
            try:
                yield json.loads(line)
            except ValueError:
                continue

    # A pause request is a file, because it comes from another process.

    @property
    def is_pausing(self) -> bool:
        """Whether a pause has been requested."""
        return (self.directory / "pause").exists()

    def pause(self) -> None:
        """Request a pause."""
        write_atomic(self.directory / "pause", now() + "\n")

    def unpause(self) -> None:
        """Clear the pause request."""
        (self.directory / "pause").unlink(missing_ok=True)
