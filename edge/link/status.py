"""Publishes the link's status to the owner (``status.json``, ``fl site status``), the probes and the centre."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import logging
import math
import os
import shutil
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from edge.connection import certificate
from edge.connection.centre import CentreClient
from edge.connection.channel import LostError
from edge.connection.schedule import midnight_s
from edge.home import Home
from edge.link import upkeep
from edge.link.site_status import Failure, LinkStatus, OutboxStatus, UsageToday
from edge.owner import approvals, closed_policy, datasets
from edge.owner.approvals import dataset_identity
from edge.owner.datasets import mount_record
from edge.owner.egress import ledger_guard, site_pause
from edge.owner.egress.serving import ServingLog
from edge.site_file import SiteFile
from edge.spool import standby
from edge.status import crashes, devices, isolation, pending_pod, refused_images
from fl.causes import Cause
from fl.errors import FLError
from fl.link import link_pb2, waits
from fl.link.identity import describe_clock_skew
from fl.link.report import MAX_CRASHES, Crash, OfferedDataset, Refused, SiteReport, within_limit
from fl.link.serving_report import ServedModel
from fl.link.waits import Wait
from fl.policy import loss
from fl.policy.site_tables import MIB
from fl.protocol.pod_room import AWAITED
from fl.system.files import disk, write_atomic
from fl.system.machine.clock import Jumps

if TYPE_CHECKING:  # fl site status reads the file, and should not import Flower
    from edge.link.outbox import DirectOutbox

log = logging.getLogger(__name__)

VERSION = 1
WRITE_EVERY_S, REPORT_EVERY_S, TICK_S = 30.0, 60.0, 1.0
_DUPLICATE_REPORT_S = 5.0
"""The interval while the centre warns of a duplicate, because only the reply to a report withdraws the warning."""
ROUTINE_WRITE_S = 5.0
"""Minimum interval between writes for replies in transit, which cause no report."""
RUN_LINGER_S = 30.0
"""How long a run stays the current one after its last message, so that messages cause no report."""
STUDIES_CACHED_S = 10.0
"""How long the pending studies are cached between reports, unless the owner makes a decision."""
REFUSALS_RETAINED, FAILURES_RETAINED, PENDING_REPORTED = 50, 10, 20
NO_SPACE = "disk space: the disk of the state directory is full"
URGENT_KEYS = (
    "state",
    "waits_for",
    "gateway",
    "refused",
    "failed",
    "message",
    "run_id",
    "clock",
    "transfer_ends_s",
    "datasets",
    "pending",
    "alerts",
    "approvals",
    "crashes",
    "policy_changed_s",
)


class Status:
    """Collects the status of the link's components.

    Args:
        home: The state directory.
        site: The site's configuration.
        centre: Client for the gateway.
        outbox: The pending replies.
        facts: The machine's properties, from ``edge.status.probe``.
        served: Returns what the centre may know about the served models.
    """

    def __init__(
        self,
        home: Home,
        site: SiteFile,
        centre: CentreClient,
        outbox: DirectOutbox,
        *,
        facts: Mapping[str, Any] | None = None,
        served: Callable[[], tuple[ServedModel, ...]] = tuple,
    ) -> None:
        self.home, self.site, self.centre, self.outbox = home, site, centre, outbox
        self._facts, self._served = dict(facts or {}), served
        self._serving_log = ServingLog(home)
        self._run_id = 0
        self._run_until = 0.0
        self.message_at = -math.inf
        """When a message last arrived or was answered, by the monotonic clock."""
        self.node_seen_s = 0.0
        """When the SuperNode last called, by the wall clock."""
        self.started_s = time.time()
        self._refused: dict[str, Refused] = {}
        self._failed: list[Failure] = []
        self._task_crashes: dict[str, Crash] = {}
        self._pending: tuple[approvals.Entry, ...] = ()
        self._pending_key: tuple[int, ...] = ()
        self._changed = asyncio.Event()
        self.has_requests = asyncio.Event()
        """Set when ``edge.link.activity`` may have something new to report."""

    @property
    def facts(self) -> dict[str, Any]:
        """The machine's properties, with the cluster's GPUs if tasks run in pods."""
        found = devices.read(self.home, self.site)
        return self._facts if found is None else {**self._facts, "gpus": found.gpus, "gpu_problem": found.no_gpus}

    @property
    def current_run_id(self) -> int:
        """The run for which the site is working; 0 without one."""
        return self._run_id if time.monotonic() < self._run_until else 0

    def set_run(self, run_id: int, *, is_busy: bool) -> None:
        """Record that a message has arrived, or that none is unanswered any more."""
        self._run_id = run_id
        self.message_at = time.monotonic()
        self._run_until = math.inf if is_busy else time.monotonic() + RUN_LINGER_S

    def end_run(self, run_id: int) -> None:
        """Record that a run has ended."""
        if run_id == self._run_id:
            self._run_id = 0

    def refuse(self, reason: str, run_id: int, until_s: float | None = None, cause: Cause | None = None) -> None:
        """Count a refusal, and note until when it holds, if that is known."""
        before = self._refused.pop(reason, None)
        self._refused[reason] = Refused(
            reason=reason,
            count=(before.count if before else 0) + 1,
            last_s=time.time(),
            run_id=run_id,
            until_s=until_s,
            cause=cause,
        )
        while len(self._refused) > REFUSALS_RETAINED:
            del self._refused[next(iter(self._refused))]
        self.change()

    def change(self) -> None:
        """Trigger an early report to the centre."""
        self._changed.set()

    def fail(self, reason: str, run_id: int) -> None:
        """Record why an app failed, for the site's owner only. The reason is never sent to the centre."""
        self._failed = [*self._failed[1 - FAILURES_RETAINED :], Failure(reason=reason, at_s=time.time(), run_id=run_id)]

    def crash(self, process: str, reason: str, *, is_hang: bool = False) -> None:
        """Record a lost task pod or a hung supervisor. The reason is sent to the centre."""
        crashes.add(self._task_crashes, process, reason, is_hang=is_hang)
        self.change()

    def _crashes(self, offset_s: float = 0.0) -> tuple[Crash, ...]:
        found = *crashes.read(self.home), *self._task_crashes.values()
        latest = sorted(found, key=lambda crash: crash.at_s)[-MAX_CRASHES:]  # the centre reads no more
        return tuple(
            dataclasses.replace(crash, at_s=round(crash.at_s + offset_s), since_s=round(crash.since_s + offset_s))
            for crash in found
            if crash in latest
        )

    def _pending_studies(self, *, refresh: bool = False) -> tuple[approvals.Entry, ...]:
        """Return the studies that wait for the owner. The status is checked every second, so they are cached."""
        key = [int(time.monotonic() // STUDIES_CACHED_S)]
        for name in ("decisions", "studies", "holds"):
            with contextlib.suppress(OSError):
                key.append((self.home.approvals / name).stat().st_mtime_ns)
        if refresh or tuple(key) != self._pending_key:
            self._pending, self._pending_key = approvals.pending(self.home), tuple(key)
        return self._pending

    def _policy_changed_s(self) -> float:
        changed_s = 0.0
        for path in (self.home.policy, self.home.datasets):
            with contextlib.suppress(OSError):
                changed_s = max(changed_s, path.stat().st_mtime)
        return changed_s

    def _disk_bytes(self) -> tuple[int, int] | None:
        try:
            usage = shutil.disk_usage(self.home.path)
        except OSError:
            return None
        return usage.free, usage.total

    def waits_for(self, *, private: bool = False) -> str:
        """Describe what the site is waiting for; empty if it is working or ready.

        Args:
            private: Whether to include details from the site's files, which only the owner may see.
        """
        return self._wait(private=private)[1]

    def _wait(self, *, private: bool) -> tuple[Wait, str]:
        channel = self.centre.channel
        if channel.centre_problem:
            return Wait.BLOCKED, f"an upgrade of the centre: {channel.centre_problem}"
        if channel.refused:
            return Wait.CENTRE, f"the centre to accept this site: {channel.refused}"
        if channel.wait_reason:
            return Wait.CENTRE, f"the centre: {channel.wait_reason}"
        if disk.is_full(self.home.path):
            return Wait.SPACE, NO_SPACE
        if data := mount_record.read(self.home).waits_for(private=private):
            return Wait.BLOCKED, data
        policy = self.centre.limits.policy
        policy.now()
        if policy.error:
            return Wait.BLOCKED, "a valid policy file" + (f": {policy.error}" if private else "")
        closed = site_pause.REASON if site_pause.since_s(self.home) else ledger_guard.wait_reason(self.home)
        closed = closed or self.centre.limits.closed()
        if closed:
            return Wait.LIMITS, f"{waits.LIMITS}{closed}"
        if self.outbox.delayed:
            return Wait.UPLOAD, f"{self.outbox.size_bytes >> 10} KiB of replies to reach the centre"
        if time.time() - self.node_seen_s > 60:
            return Wait.SUPERNODE, "the SuperNode to call"
        pod = pending_pod.read(self.home)
        awaited = pod.by_task or pod.by_reservation
        if private and awaited in AWAITED:  # the centre shows this with the run, because the site itself is healthy
            return Wait.BLOCKED, f"{AWAITED[awaited]}, for a task's pod"
        found = devices.read(self.home, self.site)
        if found is not None and found.problem:
            return Wait.BLOCKED, f"devices that the cluster lacks: {found.problem}"
        return Wait.NOTHING, ""

    def as_dict(self) -> dict[str, Any]:
        """Return the contents of ``status.json``. Times are Unix times on the site's clock."""
        channel, limits = self.centre.channel, self.centre.limits
        usage, now = limits.usage, channel.connection
        ends_s = certificate.ends_s(self.home)
        today = usage.today()
        status = LinkStatus(
            version=VERSION,
            site=self.site.id,
            pid=os.getpid(),
            at_s=time.time(),
            started_s=self.started_s,
            state="refused" if channel.refused else "connected" if now else "away",
            waits_for=self.waits_for(private=True),
            gateway=now.address if now else None,
            connected_since_s=now.since_s if now else None,
            last_contact_s=channel.last_contact_s or None,
            message=channel.message,
            clock=describe_clock_skew(-channel.clock_offset_s),
            clock_offset_s=round(channel.clock_offset_s, 3),
            certificate_ends_s=ends_s,
            node_seen_s=self.node_seen_s or None,
            run_id=self.current_run_id or None,
            transfer_ends_s=limits.transfer_ends_s(),
            outbox=OutboxStatus(
                replies=len(self.outbox.message_ids()),
                bytes=self.outbox.size_bytes,
                sent=self.outbox.sent,
                given_up=self.outbox.given_up,
            ),
            today=UsageToday(up_bytes=today.up_bytes, down_bytes=today.down_bytes, gpu_s=round(today.gpu_s, 1)),
            bytes_left=usage.bytes_left(),
            gpu_left_s=usage.gpu_left_s(),
            refused=list(self._refused.values()),
            failed=self._failed,
            crashes=list(self._crashes()),
            facts=self.facts,
            datasets=list(self._datasets()),
            approvals=limits.policy.now().approvals.enabled,
            pending=[entry.id for entry in self._pending_studies()],
            policy_changed_s=self._policy_changed_s(),
            alerts=ledger_guard.alerts(self.home),
        )
        return dataclasses.asdict(status)

    def report(self) -> SiteReport:
        """Return the report for the centre."""
        usage, policy = self.centre.limits.usage, self.centre.limits.policy.now()
        ends_s, pending = self.centre.limits.transfer_ends_s(), self._pending_studies(refresh=True)
        mib, gpu_minutes = policy.limits.mib_per_day, policy.limits.gpu_minutes_per_day
        reset_s = midnight_s(policy, self.centre.limits.clock()) + self.centre.channel.clock_offset_s
        wait, waits_for = self._wait(private=False)
        return SiteReport(
            waits_for=waits_for,
            wait=wait,
            run_id=self.current_run_id,
            outbox_bytes=self.outbox.size_bytes if self.outbox.delayed else 0,
            transfer_ends_s=ends_s and round(ends_s + self.centre.channel.clock_offset_s),
            refused=tuple(self._refused.values()),
            given_up=tuple(self.outbox.given_up),
            given_up_causes=tuple(self.outbox.given_up_causes),
            bytes_left=usage.bytes_left(),
            gpu_left_s=usage.gpu_left_s(),
            bytes_per_day=None if mib is None else mib * MIB,
            gpu_s_per_day=None if gpu_minutes is None else gpu_minutes * 60,
            budgets_reset_s=None if mib is None and gpu_minutes is None else round(reset_s),
            certificate_ends_s=certificate.ends_s(self.home),
            hours=self._hours(),
            facts=self.facts,
            runs_any_code=policy.apps.allows_any_code and not self.centre.limits.policy.error,
            has_lost_policy=not self.home.policy.exists() and loss.is_required(self.home.policy),
            has_closed_policy=closed_policy.is_unacknowledged(self.home),
            datasets=self._datasets(),
            has_approvals=policy.approvals.enabled,
            pending=tuple(sorted({entry.study.run for entry in pending}))[:PENDING_REPORTED],
            pending_studies=tuple(sorted(entry.id for entry in pending)),
            policy_changed_s=self._policy_changed_s(),
            ledger_marks=ledger_guard.marks_for_centre(self.home),
            serving=self._served(),
            crashes=self._crashes(self.centre.channel.clock_offset_s),
            approval_ends_s=upkeep.approval_ends_s(self.home, time.time()),
            disk_bytes=self._disk_bytes(),
            clock_ahead_s=-round(self.centre.channel.clock_offset_s),
            lacks_room=bool(pending_pod.read(self.home).by_reservation),
            lacks_task_isolation=isolation.is_unenforced(self.home, self.site),
            has_refused_image=bool(refused_images.read(self.home, self.site)),
        )

    async def logged_report(self) -> link_pb2.SiteReport:
        """Return the report to send, after entering its served models in the egress log."""
        report = self.report()
        serving = [await asyncio.to_thread(self._serving_log.record, model) for model in report.serving or ()]
        return link_pb2.SiteReport(json=dataclasses.replace(report, serving=tuple(serving)).to_json())

    def _datasets(self) -> tuple[OfferedDataset, ...]:
        """Return what the owner has declared about the datasets; nothing if the file is invalid."""
        if self.home.datasets.exists():  # an editor may be replacing it
            dataset_identity.notice(self.home)  # a removal by hand or in a ConfigMap counts without a request
        policy = self.centre.limits.policy.now()
        try:
            offered = datasets.offered(self.home, self.site)
        except FLError:
            return ()
        found = [
            OfferedDataset(
                name=name,
                description=dataset.description,
                projects=dataset.projects,
                columns=dataset.access(policy).columns,
                accepts_requests=policy.approvals.enabled,
            )
            for name, dataset in offered.items()
        ]
        return within_limit(found)

    def _hours(self) -> tuple[tuple[float, float], ...] | None:
        """Return the owner's training windows on the centre's clock."""
        hours, offset_s = self.centre.limits.hours(), self.centre.channel.clock_offset_s
        return hours and tuple((round(begins_s + offset_s), round(ends_s + offset_s)) for begins_s, ends_s in hours)

    async def write_forever(self) -> None:
        """Keep ``status.json`` up to date until cancelled."""
        before, wrote_at, wrote_outbox, was_full = "", 0.0, None, False
        jumps = Jumps()
        while True:
            if jump_s := jumps.poll():
                if self.node_seen_s:
                    self.node_seen_s = min(time.time(), self.node_seen_s + max(0.0, jump_s))
                before = ""  # write and report now; the centre's reply corrects the clock offset
            status, outbox = self.as_dict(), self.outbox
            is_full = bool(status["waits_for"]) and disk.is_full(self.home.path)
            if was_full != is_full:
                was_full = is_full
                log.warning(f"waiting for {NO_SPACE}" if was_full else "the state directory has space again")
            news = [outbox.delayed, outbox.given_up]
            shape = json.dumps([news, *(status[key] for key in URGENT_KEYS)])
            interval_s = WRITE_EVERY_S if status["outbox"] == wrote_outbox else ROUTINE_WRITE_S
            if shape != before or time.monotonic() - wrote_at > interval_s:
                self.centre.limits.flush()
                status = self.as_dict()
                with contextlib.suppress(FLError):  # ``fl site status`` detects a full disk itself
                    write_atomic(self.home.status, json.dumps(status, indent=2, ensure_ascii=False), mode=0o600)
                if shape != before:
                    self.change()
                before, wrote_at, wrote_outbox = shape, time.monotonic(), status["outbox"]
            await asyncio.sleep(standby.interval_s(self.home, TICK_S))

    async def report_forever(self) -> None:
        """Report to the centre after each change and every minute, until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                has_duplicate = self.centre.channel.has_duplicate
                async with asyncio.timeout(_DUPLICATE_REPORT_S if has_duplicate else REPORT_EVERY_S):
                    await self._changed.wait()
            self._changed.clear()
            try:
                async with self.centre.channel.calling() as stub:
                    report, began_at = await self.logged_report(), time.monotonic()
                    sent_s = time.time()
                    answer = await stub.Report(report, timeout=15)
                    self.centre.channel.compare_clocks(answer.clock_s, sent_s)
                    self.centre.channel.note_call(time.monotonic() - began_at)
                    self.centre.channel.apply_reply(answer)
            except LostError:
                self.change()
            except FLError:
                pass
            await asyncio.sleep(TICK_S)  # batch changes that occur close together


def read(home: Home) -> dict[str, Any] | None:
    """Return the contents of ``status.json``, or ``None`` if it is missing or unreadable."""
    try:
        status = json.loads(home.status.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return None
    return status if isinstance(status, dict) and status.get("version") == VERSION else None
