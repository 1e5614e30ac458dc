"""Rolls out, monitors and rolls back a site's served models. It runs in the link, and never needs the centre.

Each tick polls the model servers, lets each ``Model`` decide, and derives the model directory from the result. Because
the rollout state is stored first and the rest is derived, a process that is killed at any step continues correctly.

Versions that the owner's policy ceases to allow are unpublished at once, but deleted only after ``POLICY_GRACE_S``, so
that a mistake in the policy can be undone without the centre.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import logging
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from edge.home import Home
from edge.serving import overview, storage
from edge.serving.model import Model
from edge.serving.overview import FeatureOverview, ModelOverview, Overview
from edge.serving.rollout import FINAL_STATES, Installed, Reason, Rollout
from edge.serving.servers import Poll, Servers
from edge.site_file import SiteFile
from edge.spool import standby
from fl.config import names, to_dict
from fl.errors import FLError, RefusedError, StorageError
from fl.link.serving_report import SCHEMA_WAIT, ServedModel, shortened, without_metrics
from fl.policy.loader import Policy
from fl.policy.site_tables import ServingPolicy
from fl.serving import directory, drift
from fl.serving.release import Release
from fl.system.files import write_atomic
from fl.system.text import counted

log = logging.getLogger(__name__)

TICK_S = 1.0
POLICY_GRACE_S = 3600.0
CRASHES_WHILE_LOADING, CRASHES_WHILE_SERVING, CRASHES_WITHIN_S = 3, 5, 600.0
"""Crashes of the servers after which the newest version is blamed. Fewer may have other causes."""
PROBATION_S = 86_400.0
"""An active version that is older than this is not blamed for crashes."""

Key = tuple[str, str]
"""A project and an alias."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Note:
    """The state of a release that is not installed. Its number may be unverified."""

    number: int
    state: str
    reason: str
    since_s: float


@dataclasses.dataclass(slots=True)
class _Entry:
    """A model, and the controller's transient state for it."""

    model: Model
    note: _Note | None = None
    withdrawn: frozenset[int] = frozenset()
    disallowed_since: tuple[float, float] | None = None
    """The monotonic and the Unix time since which the policy has excluded one of its versions."""
    before_switch: Rollout | None = None
    """The state before an activation. It is reported until the servers have switched."""
    storage_problem: str = ""


class Controller:
    """The rollout of all of a site's models. Thread-safe.

    Args:
        home: The state directory.
        site: The site's configuration.
        policy: Returns the owner's policy, or ``None`` while it is invalid; the last valid one then stays in force.
        on_change: Called in the event loop of ``run`` when the report should be sent early.
        clock: Returns the monotonic time.
    """

    def __init__(
        self,
        home: Home,
        site: SiteFile,
        policy: Callable[[], Policy | None],
        on_change: Callable[[], None] = lambda: None,
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._home, self._read_policy, self._on_change, self._clock = home, policy, on_change, clock
        self._volume = storage.ModelVolume(home.models(site))
        self._servers = Servers(home, site, clock)
        self._lock = threading.RLock()
        self._policy: ServingPolicy | None = None
        self._entries: dict[Key, _Entry] = {}
        self._poll, self._ticked_at = Poll(), clock()
        self._crashes: list[tuple[float, float]] = []
        self._report: tuple[ServedModel, ...] = ()
        self._overview, self._is_written = overview.read(home), True
        for path in sorted(home.serving.glob("*@*")):
            project, _, alias = path.name.partition("@")
            if names.MODEL.pattern.fullmatch(alias):
                self._entry(project, alias)
        self._refresh_policy()
        self._summarise()

    def wants(self, release: Release) -> bool:
        """Return whether a verified release has to be downloaded and installed.

        Raises:
            RefusedError: If its number is lower than one that was installed, has failed, or was withdrawn.
        """
        with self._lock:
            entry = self._entry(release.project, release.alias)
            if entry.model.damage:
                raise RefusedError("the site cannot read its rollout state; its owner must repair it")
            is_wanted = entry.model.rollout.wants(release)
            if is_wanted and release.number in entry.withdrawn:
                raise RefusedError(f"release {release.number} of {release.alias} was withdrawn")
            if not is_wanted and entry.note:
                entry.note = None
                self._summarise()
            return is_wanted

    def staging(self, release: Release) -> Path:
        """Return a directory on the model volume for a release's download, and delete the alias's other downloads.

        Raises:
            StorageError: If it cannot be created.
        """
        storage.keep_reserve(self._volume.root)
        self._volume.prune_staging(lambda alias, number: alias != release.alias or number == release.number)
        path = self._volume.staging(release.alias, release.number)
        storage.make_directory(path)
        return path

    def install(self, release: Release, verified_file: Path, *, key: str) -> None:
        """Move a release's file into the model directory, and start its rollout. Blocks while the file is copied.

        Args:
            release: The release, with a verified signature.
            verified_file: Its ONNX file, with a verified digest.
            key: The signer's public key.

        Raises:
            RefusedError: As ``wants``, or if the owner's policy does not allow it.
            StorageError: If a volume is full or not writable. The served versions are then unchanged.
        """
        if not self.wants(release):
            return
        storage.keep_reserve(self._volume.root)
        storage.keep_reserve(self._home.serving)
        staged = self._volume.stage(release.alias, release.number, verified_file)
        with self._lock:
            self._refresh_policy()
            if not (self._policy and self._policy.allows(release.project, release.alias) and key in self._policy.keys):
                raise RefusedError(f"the owner's policy does not allow release {release.number} of {release.alias}")
            if not self.wants(release):
                return
            entry = self._entry(release.project, release.alias)
            for other in self._entries.values():  # another project may have used the alias's directory
                self._expire(other)
            self._volume.commit(release.alias, release.number, staged)
            entry.model.install(release, key, time.time())
            entry.model.monitoring.health.pop(str(release.number), None)
            entry.note = None
            self._publish(entry)
            self._summarise()

    def withdraw(self, project: str, alias: str, numbers: Iterable[int]) -> None:
        """Stop serving the versions that an operator has rolled back, and return to the retained one."""
        with self._lock:
            entry = self._entry(project, alias)
            entry.withdrawn = frozenset(numbers)
            if entry.note and entry.note.number in entry.withdrawn:
                entry.note = None
            if not entry.model.damage:
                entry.model.change(entry.model.rollout.withdraw(entry.withdrawn, time.time()))
                self._publish(entry)
            self._summarise()

    def note(self, release: Release, state: str, reason: str = "") -> None:
        """Record that a release is ``waiting``, ``downloading`` or ``refused``."""
        self.note_alias(release.project, release.alias, release.number, state, reason)

    def note_alias(self, project: str, alias: str, number: int, state: str, reason: str = "") -> None:
        """As ``note``, for a release whose document is invalid. Only the report is affected."""
        with self._lock:
            self._refresh_policy()
            if not (self._policy and self._policy.allows(project, alias)):
                return  # the centre assigns what the report lists, so listing it would keep it assigned
            entry = self._entry(project, alias)
            before = entry.note
            since_s = before.since_s if before and (before.number, before.state) == (number, state) else time.time()
            entry.note = _Note(number, state, reason, since_s)
            self._summarise()

    def report(self) -> tuple[ServedModel, ...]:
        """Return what the centre may know about each model that the policy allows. Never blocks."""
        return self._report

    def losses(self, project: str, alias: str) -> int:
        """Return how often a model's files were lost or damaged. After a change, ``wants`` may be true again."""
        entry = self._entries.get((project, alias))
        return entry.model.losses if entry else 0

    async def run(self) -> None:
        """Tick until cancelled."""
        before, failure = self._urgent(), ""
        try:
            while True:
                try:
                    await asyncio.to_thread(self.tick)
                    failure = ""
                except Exception as err:  # an unnoticed end of this loop would disable rollbacks
                    if repr(err) != failure:
                        log.exception("the rollout of served models failed, and is retried")
                    failure = repr(err)
                if self._urgent() != before:
                    before = self._urgent()
                    self._on_change()
                await asyncio.sleep(self.interval_s(TICK_S))
        finally:
            with self._lock:
                for entry in self._entries.values():
                    entry.model.flush_monitoring()

    def interval_s(self, active_s: float) -> float:
        """Return the interval of a periodic check, which is longer at a site in standby that serves nothing."""
        is_serving = self._entries or (self._policy and self._policy.models)
        return active_s if is_serving else standby.interval_s(self._home, active_s)

    def tick(self) -> None:
        """Poll the servers, make the transitions that are due, and update the model directory."""
        with self._lock:
            self._refresh_policy()
            is_serving = any(entry.model.rollout.versions for entry in self._entries.values())
        poll = self._servers.poll() if is_serving or (self._policy and self._policy.models) else Poll()
        with self._lock:
            now = self._clock()
            self._poll, elapsed_s, self._ticked_at = poll, now - self._ticked_at, now
            self._blame_crashes(poll)
            requests = [path for entry in self._entries.values() for path in self._step(entry, elapsed_s)]
            self._prune()
            for entry in self._entries.values():
                self._publish(entry)
            if is_serving:
                storage.keep_reserve(self._volume.root)
                storage.keep_reserve(self._home.serving)
            self._write(self._summarise())
            for path in requests:
                path.unlink(missing_ok=True)

    def _entry(self, project: str, alias: str) -> _Entry:
        if (project, alias) not in self._entries:
            self._entries[project, alias] = _Entry(Model(self._home.serving, project, alias, self._volume))
        return self._entries[project, alias]

    def _refresh_policy(self) -> None:
        if (policy := self._read_policy()) is not None:
            self._policy = policy.serving

    def _is_allowed(self, model: Model) -> bool:
        return self._policy is None or self._policy.allows(model.project, model.alias)

    def _is_displaced(self, model: Model) -> bool:
        """Return whether the policy gives the model's alias, and so its directory, to another project."""
        allowed = self._policy.allowed if self._policy else ()
        return any(alias == model.alias and project != model.project for project, alias in allowed)

    def _allowed(self, entry: _Entry) -> Rollout:
        """Return a model's state without the versions that the policy excludes."""
        rollout, policy = entry.model.rollout, self._policy
        keys = policy.keys if policy and self._is_allowed(entry.model) else ()

        def is_excluded(version: Installed) -> bool:
            return policy is not None and version.key not in keys

        if not any(map(is_excluded, rollout.versions)):
            entry.disallowed_since = None
            return rollout
        what = "its signer" if self._is_allowed(entry.model) else "this model"
        reason = Reason(f"the owner's policy no longer allows {what}")
        if entry.disallowed_since is None:
            entry.disallowed_since = self._clock(), time.time()
            log.warning("model %s: a version is not served, because %s", entry.model.alias, reason.text)
        return rollout.remove(is_excluded, "refused", reason, entry.disallowed_since[1])

    def _expire(self, entry: _Entry) -> None:
        allowed, since = self._allowed(entry), entry.disallowed_since
        if since and (self._clock() - since[0] > POLICY_GRACE_S or self._is_displaced(entry.model)):
            entry.model.change(allowed)

    def _step(self, entry: _Entry, elapsed_s: float) -> list[Path]:
        model = entry.model
        if model.damage:
            return []
        requests = model.apply_requests(time.time())
        model.drop_lost_files(time.time())
        self._expire(entry)
        before = self._allowed(entry)
        entry.storage_problem = ""
        try:
            model.observe(before, self._poll, elapsed_s, time.time())
            model.save()
        except StorageError as err:
            entry.storage_problem = err.message
        if before.candidate and model.rollout.active and model.rollout.active.number == before.candidate.number:
            entry.before_switch = before
        if model.rollout.latest and not self._is_displaced(model):
            model.save_monitoring(elapsed_s)
        return requests

    def _blame_crashes(self, poll: Poll) -> None:
        """Reject the newest version if the servers have kept crashing since it arrived."""
        has_candidate = any(entry.model.rollout.candidate for entry in self._entries.values())
        crashes = poll.crashes if has_candidate or not poll.is_outage else 0
        recent = [crash for crash in self._crashes if self._clock() - crash[0] < CRASHES_WITHIN_S]
        self._crashes = recent + [(self._clock(), time.time())] * crashes
        suspects = []
        for entry in self._entries.values() if crashes else ():
            allowed = self._allowed(entry)
            if version := allowed.candidate or allowed.active:
                is_loading = version is allowed.candidate and allowed.state == "loading"
                is_new = not version.is_restored and time.time() - version.since_s < PROBATION_S
                if version is allowed.candidate or (is_new and not poll.is_outage):
                    suspects.append((is_loading, version.since_s, version.number, entry))
        if not suspects:
            return
        is_loading, since_s, number, entry = max(suspects, key=lambda suspect: suspect[:2])
        count = sum(at_s >= since_s for _, at_s in self._crashes)
        if count >= (CRASHES_WHILE_LOADING if is_loading else CRASHES_WHILE_SERVING):
            reason = Reason(f"the model server crashed {counted(count, 'time')} with this version")
            entry.model.change(self._allowed(entry).reject(number, reason, time.time()))
            self._crashes = []

    def _publish(self, entry: _Entry) -> None:
        model = entry.model
        if model.damage or not self._is_allowed(model):
            return  # ``_prune`` unpublishes a model that is not allowed
        allowed = self._allowed(entry)
        try:
            self._volume.publish(model.alias, allowed.for_servers())
        except StorageError as err:
            entry.storage_problem = err.message
            return
        serving = (server.model(model.alias) for server in self._poll.statuses)
        if allowed.active and all(found and found.serving == allowed.active.number for found in serving):
            entry.before_switch = None

    def _prune(self) -> None:
        """Unpublish and delete what no model needs. A file outlives its entry in ``state.json`` by one tick."""
        if self._policy is None:
            return
        allowed = {alias: self._entry(project, alias) for project, alias in self._policy.allowed}
        aliases = {alias for _, alias in self._entries}
        with contextlib.suppress(FLError):
            aliases.update(directory.model_names(self._volume.root))
        for alias in aliases:
            models = [entry.model for entry in self._entries.values() if entry.model.alias == alias]
            if not any(model.damage for model in models):
                self._volume.prune(alias, [version.number for model in models for version in model.rollout.versions])
            if alias not in allowed:
                with contextlib.suppress(StorageError):
                    self._volume.publish(alias, directory.State())

        def is_wanted(alias: str, number: int) -> bool:
            if (entry := allowed.get(alias)) is None or number in entry.withdrawn:
                return False
            rollout = entry.model.rollout
            is_settled = rollout.state in FINAL_STATES or any(it.number == number for it in rollout.versions)
            return number > rollout.latest or (number == rollout.latest and not is_settled)

        self._volume.prune_staging(is_wanted)

    def _summarise(self) -> Overview:
        """Update the report, and return the owner's overview."""
        policy = self._policy
        keys = policy.allowed if policy else [key for key, entry in self._entries.items() if entry.model.rollout.latest]
        models, report = [], []
        for key in keys:
            found, reason_for_centre = self._describe(self._entry(*key), bool(policy and policy.share_metrics))
            served = found.served if policy and policy.share_metrics else without_metrics(found.served)
            models.append(found)
            report.append(shortened(dataclasses.replace(served, reason=reason_for_centre)))
        self._report = tuple(report)
        return Overview(models=tuple(models), servers=len(self._poll.statuses))

    def _describe(self, entry: _Entry, shares_metrics: bool) -> tuple[ModelOverview, str]:
        """Return a model as its owner sees it, and the reason that the centre receives."""
        model, rollout = entry.model, self._allowed(entry)
        if entry.before_switch and (entry.before_switch.latest, "active") == (rollout.latest, rollout.state):
            rollout = entry.before_switch
        latest, state, since_s, reasons = rollout.latest, rollout.state, rollout.since_s, [rollout.reason]
        if note := entry.note:
            is_lost = note.number == latest and state in ("waiting", "refused")
            if is_lost or (note.number > latest and not (note.state == "refused" and rollout.candidate)):
                latest, state, since_s, reasons = note.number, note.state, note.since_s, [Reason(note.reason)]
            elif note.state == "refused" and not (note.number == latest and state in FINAL_STATES):
                reasons.append(Reason(f"refused: {note.reason}"))
        if rollout.candidate and rollout.candidate.number == latest and (difference := model.unaccepted(latest)):
            state = "waiting"
            reasons.insert(0, Reason(f"{SCHEMA_WAIT} (fl site model accept {model.alias}): {difference}"))
        if state == "loading" and not self._poll.statuses:
            reasons.append(Reason("waiting for a model server"))
        reasons.append(model.warning)
        problem = model.damage or entry.storage_problem  # these name local paths
        public = "the site cannot read its rollout state" if model.damage else "a volume is full or is not writable"
        owner = [*(reason.text for reason in reasons), problem]
        owner += dict.fromkeys(text for server in self._poll.statuses for text in server.problems)
        centre = [reason.text if shares_metrics else reason.without_metrics or reason.text for reason in reasons]
        active, previous, candidate = (
            version.number if version else 0 for version in (rollout.active, rollout.previous, rollout.candidate)
        )
        health = model.health(active)
        served = ServedModel(
            project=model.project,
            alias=model.alias,
            active=active,
            previous=previous,
            latest=latest,
            state=state,
            reason="; ".join(filter(None, owner)),
            since_s=since_s,
            has_traffic=rollout.active is not None and health.requests >= rollout.active.release.limits.window,
            requests=health.requests,
            errors=health.errors,
            p95_ms=health.p95_ms(),
            drift=model.monitoring.baselines.drifted(active),
        )
        features = tuple(
            FeatureOverview(name=drift.feature_name(key), baseline_rows=feature.baseline_rows, psi=feature.psi)
            for key, feature in model.monitoring.baselines.of_version(active).items()
        )
        found = ModelOverview(served=served, candidate=candidate, features=features, events=rollout.events)
        return found, "; ".join(filter(None, [*centre, problem and public]))

    def _write(self, found: Overview) -> None:
        if found == self._overview and self._is_written:
            return
        before = {model.served.alias: model.served.drift for model in self._overview.models}
        for served in (model.served for model in found.models):
            if served.drift and served.drift != before.get(served.alias):
                log.warning("model %s: drift in %s", served.alias, names.printable(", ".join(served.drift), 300))
        self._overview, self._is_written = found, False
        with contextlib.suppress(StorageError):
            storage.make_directory(self._home.serving, 0o700)
            write_atomic(self._home.serving / overview.FILE, json.dumps(to_dict(found)), mode=0o600, sync=False)
            self._is_written = True

    def _urgent(self) -> list[ServedModel]:
        """Return the report without the counts, which can wait for the periodic report."""
        return [dataclasses.replace(model, requests=None, errors=None, p95_ms=None) for model in self._report]
