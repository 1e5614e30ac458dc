"""One served model at a site: its files in ``HOME/serving``, and the decisions that the servers' status leads to.

::

    PROJECT@ALIAS/rollout.json    ``Rollout``; written before the model directory changes, which is derived from it
    PROJECT@ALIAS/monitor.json    ``Monitoring``; written every few seconds
    PROJECT@ALIAS/schema.json     ``_SchemaChange``
    PROJECT@ALIAS/request.*       empty files, through which the owner's commands reach the running link
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import secrets
from collections.abc import Sequence
from pathlib import Path

from edge.serving import storage
from edge.serving.health import Health
from edge.serving.rollout import Installed, Reason, Rollout
from edge.serving.servers import Poll
from fl.config import load, to_dict
from fl.errors import ConfigError, FLError, StorageError
from fl.link.serving_report import SCHEMA_FAILURE
from fl.serving import directory, drift
from fl.serving.release import Release
from fl.serving.status import VersionStatus
from fl.system.files import write_atomic
from fl.system.files.digests import file_digest

log = logging.getLogger(__name__)

ROLLOUT_FILE, MONITOR_FILE = "rollout.json", "monitor.json"
ROLLBACK_REQUEST, RESET_REQUEST = "request.rollback-", "request.reset-baseline"
_SCHEMA_FILE, ACCEPT_REQUEST = "schema.json", "request.accept-"
SAVE_EVERY_S = 5.0
LOAD_WITHIN_S = 600.0
"""Time after which a candidate fails if servers are still loading it, or refuse all connections."""


def directory_of(serving: Path, project: str, alias: str) -> Path:
    """Return a model's directory in ``HOME/serving``."""
    return serving / f"{project}@{alias}"


@dataclasses.dataclass(slots=True, kw_only=True)
class Monitoring:
    """The counters of each installed version, by release number, and the drift baselines."""

    health: dict[str, Health] = dataclasses.field(default_factory=dict)
    baselines: drift.Monitor = dataclasses.field(default_factory=drift.Monitor)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _SchemaChange:
    """The newest release that declares a new schema.

    Attributes:
        number: The release.
        difference: What the servers have found to differ from the active version.
        is_accepted: Whether the owner has accepted that.
    """

    number: int = 0
    difference: str = ""
    is_accepted: bool = False


class Model:
    """The state of one model. Not thread-safe.

    Attributes:
        rollout: Its versions, including those that the owner's policy has just ceased to allow.
        damage: Why ``rollout.json`` cannot be read. The served versions then stay as they are.
        warning: A breach that is not rolled back, because no other version could take over.
        losses: How often a version's file was lost or damaged since the link started.
    """

    def __init__(self, serving: Path, project: str, alias: str, volume: storage.ModelVolume) -> None:
        self.project, self.alias = project, alias
        self._serving, self._volume = serving, volume
        self._path = directory_of(serving, project, alias)
        self.rollout, self.damage, self.warning = Rollout(), "", Reason()
        try:
            self.rollout = load(Rollout, json.loads((self._path / ROLLOUT_FILE).read_bytes()))
        except FileNotFoundError:
            pass
        except (OSError, ValueError, TypeError, AttributeError, ConfigError):
            self.damage = f"cannot read {self._path / ROLLOUT_FILE}; restore or delete it, and restart the site"
            log.error("%s", self.damage)
        self._saved, self.losses = self.rollout, 0
        self.monitoring = _read_monitoring(self._path / MONITOR_FILE)
        self._saved_monitoring, self._unsaved_s = "", SAVE_EVERY_S
        self._loading_s, self._schema = 0.0, _SchemaChange()
        with contextlib.suppress(OSError, ValueError, TypeError, AttributeError, ConfigError):  # then none is declared
            self._schema = load(_SchemaChange, json.loads((self._path / _SCHEMA_FILE).read_bytes()))
        self._verified: set[int] = set()
        for leftover in self._path.glob(".*.part"):
            leftover.unlink(missing_ok=True)

    def health(self, number: int) -> Health:
        """Return a version's counters."""
        return self.monitoring.health.setdefault(str(number), Health())

    def install(self, release: Release, key: str, now_s: float) -> None:
        """Make a release the candidate.

        Raises:
            StorageError: If that cannot be stored.
        """
        if release.has_new_schema and self._schema.number != release.number:
            self._write_schema(_SchemaChange(number=release.number))
        self.advance(self.rollout.install(dataclasses.replace(release, has_new_schema=None), key, now_s))

    def unaccepted(self, number: int) -> str:
        """Return the difference for which a candidate awaits the owner's acceptance; empty if it does not."""
        return self._schema.difference if self._schema.number == number and not self._schema.is_accepted else ""

    def change(self, after: Rollout) -> None:
        """Enter a state, even if it cannot be stored: removing a version must not depend on free space."""
        for event in after.events:
            if event not in self.rollout.events:
                self.losses += event.state == "waiting"
                level = logging.WARNING if event.state in ("failed", "rolled_back", "refused") else logging.INFO
                detail = f": {event.reason}" if event.reason else ""
                log.log(level, "model %s v%d: %s%s", self.alias, event.number, event.state.replace("_", " "), detail)
        self.rollout = after
        with contextlib.suppress(StorageError):  # ``save`` is repeated at each tick
            self.save()

    def advance(self, after: Rollout) -> None:
        """Enter a state only after storing it.

        Raises:
            StorageError: If it cannot be stored.
        """
        self._write(after)
        self.change(after)

    def save(self) -> None:
        """Store the rollout state if it has changed.

        Raises:
            StorageError: If the disk is full or not writable.
        """
        if self.rollout != self._saved:
            storage.using_reserve(self._serving, lambda: self._write(self.rollout))

    def save_monitoring(self, elapsed_s: float) -> None:
        """Store the counters and baselines if they are due, and give the servers the bin edges."""
        numbers = [version.number for version in self.rollout.versions]
        self.monitoring.health = {key: it for key, it in self.monitoring.health.items() if int(key) in numbers}
        if numbers:  # while no version is installed, the baselines wait for the next release
            self.monitoring.baselines.retain(numbers)
        self._unsaved_s += elapsed_s
        with contextlib.suppress(StorageError):  # monitoring continues in memory
            self._volume.publish_bins(self.alias, self.monitoring.baselines.bins())
        if self._unsaved_s >= SAVE_EVERY_S:
            self.flush_monitoring()

    def flush_monitoring(self) -> None:
        """Store the counters and baselines now, if they have changed and there is room."""
        self._unsaved_s = 0.0
        text = json.dumps(to_dict(self.monitoring))
        if text != self._saved_monitoring and self._path.exists():
            with contextlib.suppress(StorageError):
                write_atomic(self._path / MONITOR_FILE, text, mode=0o600)
                self._saved_monitoring = text

    def apply_requests(self, now_s: float) -> list[Path]:
        """Carry out the owner's requests, and return their files, which are deleted once the result is visible."""
        requests = sorted(self._path.glob("request.*"))
        for request in list(requests):
            if request.name == RESET_REQUEST:
                self.monitoring.baselines = drift.Monitor(epoch=secrets.token_hex(4))
                self.flush_monitoring()
                log.info("model %s: the owner reset the drift baseline", self.alias)
            elif request.name == f"{ACCEPT_REQUEST}{self._schema.number}":
                try:
                    self._write_schema(dataclasses.replace(self._schema, is_accepted=True))
                    log.info("model %s v%d: the owner accepted its new schema", self.alias, self._schema.number)
                except StorageError:
                    requests.remove(request)  # it stays, and is repeated
            elif (number := request.name.removeprefix(ROLLBACK_REQUEST)).isdecimal():
                self.change(self.rollout.reject(int(number), Reason("the owner's decision"), now_s))
        return requests

    def drop_lost_files(self, now_s: float) -> None:
        """Forget the versions whose files are gone, so that the assigned release is downloaded again."""

        def is_lost(version: Installed) -> bool:
            return self._volume.is_missing(self.alias, version.number)

        self.change(self.rollout.remove(is_lost, "waiting", Reason("its file was lost"), now_s))

    def observe(self, allowed: Rollout, poll: Poll, elapsed_s: float, now_s: float) -> None:
        """Add the servers' counters, and make at most one transition.

        Args:
            allowed: ``rollout`` without the versions that the owner's policy does not allow.
            poll: The servers' status.
            elapsed_s: Monotonic time since the last call.
            now_s: Unix time.

        Raises:
            StorageError: If a step forward cannot be stored.
        """
        active = allowed.active
        is_proven = active is not None and self.health(active.number).requests >= active.release.limits.window
        for version in allowed.versions:
            for instance, found in self._statuses(version, poll):
                if found is not None:
                    self.health(version.number).update(instance, found.counters, version.release.limits)
                    with contextlib.suppress(LookupError, TypeError, ValueError):  # a server of another release
                        self.monitoring.baselines.update(version.number, found.drift)
        self.warning = Reason()
        if active and (after := self._check_active(allowed, active, poll, is_proven, now_s)):
            self.change(after)
        elif allowed.candidate:
            self._check_candidate(allowed, allowed.candidate, poll, elapsed_s, now_s)
        else:
            self._loading_s = 0.0

    def _check_active(
        self, allowed: Rollout, active: Installed, poll: Poll, is_proven: bool, now_s: float
    ) -> Rollout | None:
        reason = _load_failure([found for _, found in self._statuses(active, poll)])
        if reason and not self._is_intact(active):
            return allowed.remove(lambda version: version is active, "waiting", Reason("its file was damaged"), now_s)
        reason = reason or self.health(active.number).breach(active.release.limits)
        if reason is None:
            return None
        if allowed.previous is None and (is_proven or active.is_restored):
            # Failed requests are answered with an error, so stopping would only make the others fail too.
            prefix = f"v{active.number} stays active, because no earlier version is retained: "
            self.warning = Reason(prefix + reason.text, prefix + (reason.without_metrics or reason.text))
            return None
        return allowed.reject(active.number, reason, now_s)

    def _check_candidate(
        self, allowed: Rollout, candidate: Installed, poll: Poll, elapsed_s: float, now_s: float
    ) -> None:
        release, health = candidate.release, self.health(candidate.number)
        statuses = [found for _, found in self._statuses(candidate, poll)]
        is_ready = all(found and found.state == "ready" for found in statuses)
        is_stalled = poll.is_refused or any(found and found.state == "loading" for found in statuses)
        self._loading_s = self._loading_s + elapsed_s if is_stalled else 0.0
        has_shadow = release.shadow_s > 0 and allowed.active is not None  # a first version has no requests to copy
        if allowed.state == "shadow":
            health.shadow_elapsed_s += elapsed_s
        is_over = not has_shadow or health.shadow_elapsed_s >= release.shadow_s
        reason = _load_failure(statuses)
        difference = next((found.schema_difference for found in statuses if found and found.schema_difference), "")
        if self._schema.number != candidate.number:
            reason = reason or (Reason(f"{SCHEMA_FAILURE}: {difference}") if difference else None)
        elif statuses and is_ready and not self._schema.is_accepted and difference != self._schema.difference:
            self._write_schema(dataclasses.replace(self._schema, difference=difference))
        if reason is None and has_shadow:
            reason = health.shadow_breach(release.limits, is_over=is_over)
        if reason is None and self._loading_s > LOAD_WITHIN_S:
            reason = Reason(f"no model server loaded it within {LOAD_WITHIN_S:g} s")
        if reason is not None:
            self.change(allowed.reject(candidate.number, reason, now_s))
        elif is_ready and (statuses or allowed.state == "shadow") and not self.unaccepted(candidate.number):
            # After a shadow period it has passed its checks, so it is activated even if the servers are scaled to zero.
            if is_over:
                self.advance(allowed.activate(now_s))
            elif allowed.state != "shadow":
                self.advance(allowed.start_shadow(now_s))

    def _statuses(self, version: Installed, poll: Poll) -> list[tuple[str, VersionStatus | None]]:
        """Return each server's instance ID and its status of a version; ``None`` if it has not seen the version."""
        statuses = []
        for server in poll.statuses:
            model = server.model(self.alias)
            found = model.version(version.number) if model else None
            statuses.append((server.instance, found if found and found.digest == version.release.digest else None))
        return statuses

    def _is_intact(self, version: Installed) -> bool:
        if version.number not in self._verified:
            path = directory.model_path(self._volume.root, self.alias, version.number)
            with contextlib.suppress(FLError):
                if file_digest(path) == version.release.digest:
                    self._verified.add(version.number)
        return version.number in self._verified

    def _write_schema(self, schema: _SchemaChange) -> None:
        storage.make_directory(self._path, 0o700)
        write_atomic(self._path / _SCHEMA_FILE, json.dumps(to_dict(schema)), mode=0o600)
        self._schema = schema

    def _write(self, rollout: Rollout) -> None:
        storage.make_directory(self._path, 0o700)
        write_atomic(self._path / ROLLOUT_FILE, json.dumps(to_dict(rollout), indent=1), mode=0o600)
        self._saved = rollout


def _load_failure(statuses: Sequence[VersionStatus | None]) -> Reason | None:
    errors = (found.error for found in statuses if found and found.state == "failed")
    return next((Reason(f"it cannot be loaded: {error}") for error in errors), None)


def _read_monitoring(path: Path) -> Monitoring:
    try:
        found = json.loads(path.read_bytes())
        baselines = found["baselines"]
        features = {key: _feature(values) for key, values in baselines.pop("features").items()}
        return Monitoring(
            health={str(int(number)): load(Health, values) for number, values in found["health"].items()},
            baselines=drift.Monitor(features=features, **baselines),
        )
    except FileNotFoundError:
        return Monitoring()
    except (OSError, ValueError, LookupError, TypeError, AttributeError, ConfigError):
        log.warning("cannot read %s; the counters and drift baselines start again", path)
        return Monitoring(baselines=drift.Monitor(epoch=secrets.token_hex(4)))


def _feature(values: dict[str, dict[str, dict[str, object]]]) -> drift.Feature:
    samples = {source: load(drift.Sample, sample) for source, sample in values.pop("samples").items()}
    return dataclasses.replace(load(drift.Feature, values), samples=samples)
