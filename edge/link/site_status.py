"""The fields of ``status.json`` and of ``fl site status``. Times are Unix times on the site's clock."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from edge.status.pod_usage import RunUsage
from edge.status.round_times import SiteRound
from fl.link.report import Crash, OfferedDataset, Refused


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OutboxStatus:
    """The replies that wait for upload, the number sent, and why the last ones were abandoned."""

    replies: int
    bytes: int
    sent: int
    given_up: Sequence[str]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class UsageToday:
    """The usage that counts against the owner's daily limits."""

    up_bytes: int
    down_bytes: int
    gpu_s: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """Why an app failed, for the owner only."""

    reason: str
    at_s: float
    run_id: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LinkStatus:
    """The contents of ``status.json``. A site whose link never ran has only the fields without a default."""

    version: int = 0
    site: str
    pid: int = 0
    at_s: float = 0.0
    started_s: float = 0.0
    state: str
    waits_for: str
    gateway: str | None = None
    connected_since_s: float | None = None
    last_contact_s: float | None = None
    message: str = ""
    clock: str | None = None
    clock_offset_s: float = 0.0
    certificate_ends_s: float | None = None
    node_seen_s: float | None = None
    run_id: int | None = None
    transfer_ends_s: float | None = None
    outbox: OutboxStatus | None = None
    today: UsageToday | None = None
    bytes_left: int | None = None
    gpu_left_s: float | None = None
    refused: Sequence[Refused] = ()
    failed: Sequence[Failure] = ()
    crashes: Sequence[Crash] = ()
    facts: Mapping[str, Any] | None = None
    datasets: Sequence[OfferedDataset] = ()
    approvals: bool = False
    pending: Sequence[str] = ()
    policy_changed_s: float = 0.0
    alerts: Sequence[str] = ()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteStatus(LinkStatus):
    """The link's last status, with the fields that ``status_now`` adds."""

    pod_usage: Sequence[RunUsage] = ()
    round_times: Sequence[SiteRound] = ()
    gpus: Sequence[Mapping[str, Any]]
    gpu_problem: str
    gpu_held_by: str = ""
    not_kept: Mapping[str, str] = dataclasses.field(default_factory=dict)
    warnings: Sequence[str] = ()
    standby: Sequence[str] = ()
    paused_since_s: float | None = None

    @property
    def is_running(self) -> bool:
        """Whether a link runs in the state directory."""
        return self.state != "stopped"
