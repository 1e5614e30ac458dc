"""Formats the link's status for ``fl site status``."""

from __future__ import annotations

import datetime
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.home import Home
from edge.link import upkeep
from edge.link.site_status import SiteStatus
from edge.link.status import NO_SPACE, read
from edge.owner.approvals import current_run
from edge.owner.egress import site_pause
from edge.reports import policy_report
from edge.spool import standby
from edge.status import crashes, devices, isolation, loaded_run, pod_usage, probe, refused_images, round_times
from fl.config import to_dict
from fl.config.records import as_record
from fl.console import human_bytes, human_seconds
from fl.system.files import disk
from fl.system.text import counted

# The link writes its status at least every 30 s, so an older file means that it has stopped.
STALE_S = 90.0


def status_now(home: Home, now_s: float | None = None) -> dict[str, Any]:
    """Return the link's last status, the GPU state, the task pods' usage and the warnings.

    ``state`` is ``stopped`` if no link is running.

    Raises:
        ConfigError: If the site has not joined.
    """
    site = home.site()
    status = read(home)
    now_s = datetime.datetime.now().timestamp() if now_s is None else now_s
    in_cluster = devices.read(home, site)
    gpus, problem = probe.nvidia_gpus() if in_cluster is None else (in_cluster.gpus, in_cluster.no_gpus)
    is_full = disk.is_full(home.path)  # the link then cannot update its status
    if status is None:
        status = {
            "site": site.id,
            "state": "stopped",
            "waits_for": "fl site run: no link is running in this state directory",
        }
    elif (now_s - float(status["at_s"]) > STALE_S and not is_full) or not Path("/proc", str(status["pid"])).exists():
        status = {**status, "state": "stopped", "waits_for": "fl site run: the link has stopped"}
    if is_full:
        status = {**status, "waits_for": f"{NO_SPACE}; free some space in {home.path}"}
    stopped = [name for name in (standby.RUNNER, standby.SUPERNODE) if standby.marker(home, name).exists()]
    if stopped and status["state"] != "stopped":
        status = {**status, "standby": stopped}
    if site.pods is not None:
        status = {**status, "pod_usage": [to_dict(run) for run in pod_usage.read(home)]}
    if rounds := round_times.read(home):
        status = {**status, "round_times": [to_dict(saved) for saved in rounds]}
    if status["state"] != "stopped" and standby.RUNNER not in stopped:
        status = {**status, **loaded_run.read(home)}
    warnings = policy_report.warnings(home) + upkeep.warnings(home, now_s)
    if paused_s := site_pause.since_s(home):
        status = {**status, "paused_since_s": paused_s}
    if status.get("run_id") and current_run.find(home, status["run_id"]) is None:
        status = {**status, "run_id": None}
    if isolation.is_unenforced(home, site):
        warnings.append(f"{isolation.UNENFORCED}; {isolation.FIX}")
    for image, reason in refused_images.read(home, site).items():
        warnings.append(f"the image {image} is refused: {reason}")
    if site.notify:
        from edge.status import deliveries

        warnings += deliveries.warnings(home, site, is_running=status["state"] != "stopped")
    return {**status, "gpus": gpus, "gpu_problem": problem, "warnings": warnings}


def rows(status: SiteStatus | Mapping[str, Any], now_s: float) -> list[tuple[str, str]]:
    """Return the rows of ``fl site status``."""
    status = as_record(SiteStatus, status)
    found = [
        ("site", status.site),
        ("state", _state(status, now_s)),
        ("waits for", status.waits_for or "nothing"),
    ]
    if status.paused_since_s:
        found.append(("paused", f"{site_pause.describe(status.paused_since_s)} To continue: fl site resume"))
    if status.standby:
        found.append(
            ("standby", f"{' and '.join(crashes.NAMES.get(it, it) for it in status.standby)} stopped until needed")
        )
    if status.message:
        found.append(("centre's message", status.message))
    if status.clock:
        found.append(("clock", status.clock))
    if status.last_contact_s:
        found.append(("last contact", f"{human_seconds(max(0.0, now_s - status.last_contact_s))} ago"))
    if status.certificate_ends_s:
        found.append(("certificate", _days(status.certificate_ends_s - now_s)))
    if status.run_id:
        found.append(("current run", str(status.run_id)))
    if ends_s := status.transfer_ends_s:
        left = human_seconds(max(0.0, ends_s - now_s))
        found.append(("transfer", f"needs at least {left} more, because of the policy's limits"))
    if pending := status.pending:
        found.append(("pending studies", f"{', '.join(pending)}; see fl site study list"))
    if outbox := status.outbox:
        replies = counted(outbox.replies, "reply", "replies")
        found.append(("outbox", f"{replies}, {human_bytes(outbox.bytes)}; {outbox.sent} sent"))
        found += [("abandoned", text) for text in outbox.given_up]
    if today := status.today:
        found.append(("today", f"{human_bytes(today.up_bytes)} up, {human_bytes(today.down_bytes)} down"))
        if status.bytes_left is not None:
            found.append(("left today", human_bytes(status.bytes_left)))
        if status.gpu_left_s is not None:
            found.append(("GPU time left today", human_seconds(status.gpu_left_s)))
    for refusal in status.refused:
        found.append(("refused", f"{refusal.count} × {refusal.reason}"))
    for failure in status.failed:
        ago = human_seconds(max(0.0, now_s - failure.at_s))
        found.append(("failed", f"{ago} ago, run {failure.run_id}: {failure.reason}"))
    for crash in status.crashes:
        ago = human_seconds(max(0.0, now_s - crash.at_s))
        times = f" ({crash.count} times)" if crash.count > 1 else ""
        log = f"; see {crashes.LOGS[crash.process]}" if crash.process in crashes.LOGS else ""
        found.append(
            ("hung" if crash.is_hang else "crashed", f"{ago} ago, the {crash.process} {crash.reason}{times}{log}")
        )
    found += [("round time", round_times.describe(saved)) for saved in status.round_times]
    found += [("not kept", f"the process of run {run}: {reason}") for run, reason in status.not_kept.items()]
    if status.gpu_held_by:
        found.append(("GPU held by", f"run {status.gpu_held_by}, also between its requests (idle_s)"))
    found += [("pod requests", pod_usage.describe(run)) for run in status.pod_usage[: pod_usage.RUNS_SHOWN]]
    found += [("GPU", _gpu(gpu)) for gpu in status.gpus] or [("GPU", f"none: {status.gpu_problem}")]
    return found + [("warning", text) for text in status.warnings]


def _state(status: SiteStatus, now_s: float) -> str:
    if status.state == "connected" and status.connected_since_s:
        since = human_seconds(max(0.0, now_s - status.connected_since_s))
        return f"connected to {status.gateway} for {since}"
    return status.state


def _days(left_s: float) -> str:
    if left_s < 0:
        return f"expired {human_seconds(-left_s)} ago"
    return f"{left_s / 86_400:.1f} days left"


def _gpu(gpu: Mapping[str, Any]) -> str:
    if "count" in gpu:
        return f"{gpu['count']} × {gpu['name']} in the cluster"
    used, total, busy = gpu["memory_used_mib"], gpu["memory_mib"], gpu["busy_percent"]
    return f"{gpu['name']}, {used} of {total} MiB used, {busy} % busy"
