"""The status report that a site's link sends to the gateway: a versioned JSON document.

Readers ignore unknown keys, and every key is optional, because a site with another revision also reports its status.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Any

from fl.causes import Cause, site_cause
from fl.config.names import printable
from fl.link import serving_report
from fl.link.serving_report import ServedModel
from fl.link.waits import GiveUp, Wait
from fl.protocol import handshake

VERSION = 1
MAX_REPORT_BYTES = 64 * 1024
MAX_TEXT_CHARS = 500
MAX_RELEASE_CHARS = 64
ROUTE_REFUSED = "is_route_refused"
"""The key that the gateway adds to the facts of a site; see ``SiteReport.is_route_refused``."""
MAX_UNIX_TIME_S = 1e11
"""Upper bound for plausible Unix times."""
MAX_CRASHES = 10


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Refused:
    """Work that the site's policy refused, counted by reason."""

    reason: str
    """The reason, as sent to the run."""
    count: int
    """Number of refusals since the link started."""
    last_s: float
    """Unix time of the last refusal, on the site's clock."""
    run_id: int
    """The run that was refused last; 0 if none."""
    until_s: float | None = None
    """Unix time on the centre's clock from which work is allowed; ``None`` if the refusal is not temporary."""
    cause: Cause | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Crash:
    """The latest crash of one of a site's processes, which is then restarted."""

    process: str
    """For example ``SuperNode``, ``runner``, ``link`` or ``task pod``."""
    reason: str
    """For example ``was killed by SIGKILL``. It never quotes the process's output."""
    at_s: float
    """Unix time; in a report, on the centre's clock."""
    count: int = 1
    """Number of crashes in close succession."""
    since_s: float = 0.0
    """Time of the first of them."""
    is_hang: bool = False
    """Whether the process stopped answering, instead of exiting."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OfferedDataset:
    """A named dataset, as its owner declared it. Nothing here is computed from its records."""

    name: str
    description: str = ""
    projects: tuple[str, ...] | None = None
    """The projects that may use it; ``None`` for all."""
    columns: tuple[str, ...] | None = None
    """The columns that may be used; ``None`` for all."""
    accepts_requests: bool = False
    """Whether other projects can ask the owner for approval."""


def within_limit(datasets: Sequence[OfferedDataset]) -> tuple[OfferedDataset, ...]:
    """Shorten the datasets' columns and descriptions as far as needed for them to take at most half of a report."""
    for shown in (None, 50, 10, 0):
        short = tuple(_shortened(dataset, shown) for dataset in datasets)
        if len(json.dumps([dataclasses.asdict(dataset) for dataset in short])) <= MAX_REPORT_BYTES // 2:
            break
    return short


def _shortened(dataset: OfferedDataset, shown: int | None) -> OfferedDataset:
    columns = dataset.columns
    if shown is not None and columns is not None and len(columns) > shown:
        columns = (*columns[:shown], f"and {len(columns) - shown} more")
    return dataclasses.replace(dataset, columns=columns, description="" if shown == 0 else dataset.description)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteReport:
    """A site's status."""

    version: int = VERSION
    revision: int = handshake.REVISION
    """See ``fl.protocol.handshake``."""
    waits_for: str = ""
    """What the site is waiting for; empty while it is working or ready."""
    wait: Wait = Wait.NOTHING
    """The cause of ``waits_for``."""
    run_id: int = 0
    """The run of the current message; 0 without one."""
    outbox_bytes: int = 0
    """Size of the replies that are waiting to be uploaded."""
    refused: tuple[Refused, ...] = ()
    """What its policy refused."""
    given_up: tuple[str, ...] = ()
    """Replies that could not be delivered, with the reason."""
    given_up_causes: tuple[GiveUp, ...] = ()
    """The cause of each entry of ``given_up``."""
    bytes_left: int | None = None
    """Today's remaining traffic budget; ``None`` without a budget."""
    transfer_ends_s: float | None = None
    """The earliest Unix time, on the centre's clock, at which the owner's limits allow the current message's transfers
    to end; ``None`` if they delay them by less than a minute."""
    gpu_left_s: float | None = None
    """Seconds for which tasks may hold the GPU today; ``None`` without a budget."""
    bytes_per_day: float | None = None
    """The daily traffic budget; ``None`` without one."""
    gpu_s_per_day: float | None = None
    """The daily GPU budget in seconds; ``None`` without one."""
    budgets_reset_s: float | None = None
    """When the budgets are next reset, in Unix time on the centre's clock; ``None`` without budgets."""
    certificate_ends_s: float | None = None
    """Unix time at which the site's certificate expires."""
    hours: tuple[tuple[float, float], ...] | None = None
    """The training windows of the next days, as start and end in Unix time on the centre's clock; ``None`` if work is
    always allowed."""
    facts: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """The machine's properties, from ``edge.status.probe``."""
    datasets: tuple[OfferedDataset, ...] | None = None
    """The site's named datasets; ``None`` until it has reported them."""
    has_approvals: bool = False
    """Whether the owner has enabled study approval."""
    pending: tuple[str, ...] = ()
    """The names of the runs that wait for the owner's approval."""
    ledger_marks: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The counters of ``fl.link.marks``. The centre keeps the highest, to reveal a rollback."""
    serving: tuple[ServedModel, ...] | None = None
    """The models that the owner's policy allows; ``None`` until it has reported them."""
    pending_studies: tuple[str, ...] | None = None
    """The IDs of the studies that wait for the owner's approval; ``None`` until it has reported them."""
    policy_changed_s: float = 0.0
    """When ``policy.toml`` or ``datasets.toml`` was last changed, on the site's clock."""
    crashes: tuple[Crash, ...] = ()
    """The latest crash of each process since ``fl site run`` started."""
    disk_bytes: tuple[int, int] | None = None
    """Free and total space of the state directory's file system; ``None`` if unknown."""
    runs_any_code: bool | None = dataclasses.field(default=None, kw_only=True)
    """Whether the owner's policy allows any custom code; ``None`` if unknown."""
    has_lost_policy: bool = dataclasses.field(default=False, kw_only=True)
    """Whether the site refuses all work because its policy file is missing."""
    has_closed_policy: bool = dataclasses.field(default=False, kw_only=True)
    """Whether the policy allows less since an upgrade, and the owner has not edited it since."""
    lacks_task_isolation: bool = dataclasses.field(default=False, kw_only=True)
    """Whether the site's latest task pod found that the cluster does not enforce its NetworkPolicy."""
    has_refused_image: bool = dataclasses.field(default=False, kw_only=True)
    """Whether the site's runner has refused one of its task images at the handshake."""
    clock_ahead_s: int = dataclasses.field(default=0, kw_only=True)
    """The site's clock minus the centre's."""
    approval_ends_s: float = dataclasses.field(default=0.0, kw_only=True)
    """When the approval of a study in use expires, on the site's clock, if that is soon; otherwise 0."""
    lacks_room: bool = dataclasses.field(default=False, kw_only=True)
    """Whether the site has postponed a task, whose pod still waits; see ``fl.protocol.pod_room``."""
    duplicate: tuple[str, float] | None = dataclasses.field(default=None, kw_only=True)
    """Added by the gateway: the address of a second machine with this site's identity, and since when it is refused."""

    @property
    def release(self) -> str:
        """The site's version of fedfleet; empty if unknown."""
        stated = self.facts.get("fedfleet") if isinstance(self.facts, Mapping) else None
        return printable(str(stated or ""), MAX_RELEASE_CHARS)

    @property
    def is_route_refused(self) -> bool:
        """Whether the gateway has refused the site's last handshake, because its ``site.toml`` selects a route."""
        return isinstance(self.facts, Mapping) and ROUTE_REFUSED in self.facts

    def undelivered(self, start: int = 0) -> tuple[str, ...]:
        """Return the reasons in ``given_up`` from an index on, except for replies that the centre did not need."""
        unneeded = {index for index, cause in enumerate(self.given_up_causes) if cause is GiveUp.NOT_NEEDED}
        return tuple(reason for index, reason in enumerate(self.given_up) if index >= start and index not in unneeded)

    def to_json(self) -> str:
        """Serialise the report."""
        return json.dumps(dataclasses.asdict(self), ensure_ascii=False, separators=(",", ":"))


_KNOWN = frozenset(field.name for field in dataclasses.fields(SiteReport))
_KNOWN_OF_REFUSED = frozenset(field.name for field in dataclasses.fields(Refused))


def from_json(text: str) -> SiteReport:
    """Parse a report, ignoring unknown keys.

    Raises:
        ValueError: If the text is not a valid report, or is too long.
    """
    if len(text) > MAX_REPORT_BYTES:
        raise ValueError(f"a report of {len(text)} characters is too long")
    found = json.loads(text)
    if not isinstance(found, dict):
        raise ValueError("a report is a JSON object")
    values = {key: value for key, value in found.items() if key in _KNOWN}
    try:
        values["refused"] = tuple(map(_refused, values.get("refused", ())))
        if not all(0 <= refused.last_s < MAX_UNIX_TIME_S for refused in values["refused"]):
            raise ValueError("the time of a refusal is out of range")
        for key in ("given_up", "pending"):
            values[key] = tuple(map(str, values.get(key, ())))
        values["waits_for"] = str(values.get("waits_for") or "")
        values["wait"] = _wait(values.get("wait")) if values["waits_for"] else Wait.NOTHING
        values["given_up_causes"] = tuple(map(_give_up, values.get("given_up_causes", ())))
        values["crashes"] = tuple(map(_crash, values.get("crashes", ())[:MAX_CRASHES]))
        if values.get("disk_bytes") is not None:
            free_bytes, total_bytes = (max(0, min(int(size), 2**63)) for size in values["disk_bytes"])
            values["disk_bytes"] = free_bytes, total_bytes
        if values.get("duplicate") is not None:
            host, since_s = values["duplicate"]
            values["duplicate"] = printable(str(host), MAX_TEXT_CHARS), float(since_s)
            if not 0 <= float(since_s) < MAX_UNIX_TIME_S:
                raise ValueError("the time of a duplicate is out of range")
        if values.get("pending_studies") is not None:
            values["pending_studies"] = tuple(map(str, values["pending_studies"]))
        for key in ("policy_changed_s", "approval_ends_s"):
            values[key] = float(values.get(key, 0.0))
            if not 0 <= values[key] < MAX_UNIX_TIME_S:
                raise ValueError(f"{key} is out of range")
        if values.get("datasets") is not None:
            values["datasets"] = tuple(map(_dataset, values["datasets"]))
        if values.get("serving") is not None:
            values["serving"] = serving_report.parse(values["serving"])
        values["ledger_marks"] = {str(budget): str(mark) for budget, mark in values.get("ledger_marks", {}).items()}
        values["has_approvals"] = bool(values.get("has_approvals"))
        values["has_refused_image"] = bool(values.get("has_refused_image"))
        values["lacks_task_isolation"] = bool(values.get("lacks_task_isolation"))
        values["clock_ahead_s"] = int(values.get("clock_ahead_s", 0))
        if abs(values["clock_ahead_s"]) >= MAX_UNIX_TIME_S:
            raise ValueError("clock_ahead_s is out of range")
        values["lacks_room"] = bool(values.get("lacks_room"))
        if values.get("runs_any_code") is not None:
            values["runs_any_code"] = bool(values["runs_any_code"])
        values["has_lost_policy"] = bool(values.get("has_lost_policy"))
        values["has_closed_policy"] = bool(values.get("has_closed_policy"))
        if values.get("transfer_ends_s") is not None:
            values["transfer_ends_s"] = float(values["transfer_ends_s"])
            if not 0 <= values["transfer_ends_s"] < MAX_UNIX_TIME_S:
                raise ValueError("transfer_ends_s is out of range")
        if values.get("hours") is not None:
            values["hours"] = tuple((float(begins_s), float(ends_s)) for begins_s, ends_s in values["hours"])
            if not all(0 <= moment_s < MAX_UNIX_TIME_S for span in values["hours"] for moment_s in span):
                raise ValueError("hours are out of range")
        if isinstance(values.get("facts"), dict) and "fedfleet" in values["facts"]:
            values["revision"] = handshake.revision_of(int(values.get("revision", 0)))
        else:  # it says nothing about the site's software
            values.pop("revision", None)
        if "given_up_causes" not in found and values.get("revision", handshake.REVISION) < handshake.REVISION:
            # Such a site gets no requests, so the centre awaits none of its replies.
            values["given_up_causes"] = (GiveUp.NOT_NEEDED,) * len(values["given_up"])
        return SiteReport(**values)
    except (TypeError, AttributeError, KeyError, ValueError, OverflowError) as err:
        raise ValueError(f"a report has invalid values: {err}") from err


def _refused(entry: Mapping[str, Any]) -> Refused:
    values = {key: value for key, value in entry.items() if key in _KNOWN_OF_REFUSED}
    values["cause"] = site_cause(values.get("cause"))
    return Refused(**values)


def _wait(stated: object) -> Wait:
    """Return the cause of a wait. A site with another revision may state none, or an unknown one."""
    return next((wait for wait in Wait if wait and wait == stated), Wait.BLOCKED)


def _give_up(stated: object) -> GiveUp:
    return next((cause for cause in GiveUp if cause == stated), GiveUp.FAILED)


def _crash(entry: Mapping[str, Any]) -> Crash:
    process, reason = (printable(str(entry[key]), MAX_TEXT_CHARS) for key in ("process", "reason"))
    at_s, since_s = float(entry["at_s"]), float(entry.get("since_s", 0.0))
    if not (0 <= at_s < MAX_UNIX_TIME_S and 0 <= since_s < MAX_UNIX_TIME_S):
        raise ValueError("the time of a crash is out of range")
    count = int(entry.get("count", 1))
    is_hang = entry.get("is_hang") is True
    return Crash(process=process, reason=reason, at_s=at_s, count=count, since_s=since_s, is_hang=is_hang)


def _dataset(entry: Mapping[str, Any]) -> OfferedDataset:
    projects, columns = (
        None if entry.get(key) is None else tuple(printable(str(name), MAX_TEXT_CHARS) for name in entry[key])
        for key in ("projects", "columns")
    )
    return OfferedDataset(
        name=printable(str(entry.get("name", "")), MAX_TEXT_CHARS),
        description=printable(str(entry.get("description", "")), MAX_TEXT_CHARS),
        projects=projects,
        columns=columns,
        accepts_requests=bool(entry.get("accepts_requests")),
    )
