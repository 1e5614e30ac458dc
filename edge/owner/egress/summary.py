"""Adds up the egress log for ``fl site report``. Collections have limits, to bound memory and page size."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Hashable
from typing import TypeVar

from edge.owner.egress.state import Entry

K = TypeVar("K", bound=Hashable)

MAX_DATASETS, MAX_STUDIES, MAX_REASONS, MAX_EVENTS = 50, 200, 100, 200
MAX_NAMES = 60
"""The limit of each list of columns, runs or request types."""
_MAX_TEXT_CHARS = 300
_STEPS = ("secure aggregation: ", "ping", "query.fedfleet_")
"""How the request types of protocol steps begin."""
_APPROVALS = {"owner": "the owner's approval", "policy": "the policy, without the owner's review"}


def is_silent_step(entry: Entry) -> bool:
    """Return whether a reply is a protocol step that verifiably carried nothing about the records."""
    is_empty = entry.get("protection") == "none" and not entry.keys() & {"damaged", "error", "refusal", "figures"}
    return is_empty and bool(entry.get("request", "").startswith(_STEPS))


def _shortened(text: str) -> str:
    return text if len(text) <= _MAX_TEXT_CHARS else text[:_MAX_TEXT_CHARS] + "…"


@dataclasses.dataclass(slots=True)
class Names:
    """The first ``MAX_NAMES`` different names."""

    kept: dict[str, None] = dataclasses.field(default_factory=dict)
    has_more: bool = False

    def add(self, name: str) -> None:
        """Keep a name if there is room."""
        if name and name not in self.kept:
            if len(self.kept) < MAX_NAMES:
                self.kept[name] = None
            else:
                self.has_more = True

    def __str__(self) -> str:
        return ", ".join(self.kept) + (" and others" if self.has_more else "")


@dataclasses.dataclass(slots=True)
class Totals:
    """The replies of one study, dataset or refusal reason."""

    first: str = ""
    last: str = ""
    replies: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    """The number of replies by protection, without refusals."""
    size_bytes: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    """Their size by protection."""
    refusals: int = 0
    errors: int = 0
    most_rows: int | None = None
    """The largest verified number of rows behind one reply."""
    epsilon: float = 0.0
    """The verified increase in the ε of the privacy budgets."""
    projects: Names = dataclasses.field(default_factory=Names)
    runs: Names = dataclasses.field(default_factory=Names)
    requests: Names = dataclasses.field(default_factory=Names)
    columns: Names = dataclasses.field(default_factory=Names)
    """The columns behind verified replies."""
    apps: Names = dataclasses.field(default_factory=Names)
    """The digests of the custom code that replied."""
    has_builtin: bool = False
    """Whether a built-in task replied."""
    claims: Names = dataclasses.field(default_factory=Names)
    """The protections that custom code claimed."""
    _last_columns: object = None
    texts: Names = dataclasses.field(default_factory=Names, kw_only=True)
    """The start of each error and warning that was sent."""
    figures: Names = dataclasses.field(default_factory=Names, kw_only=True)
    """The names of the figures that the centre could read."""
    selections: Names = dataclasses.field(default_factory=Names, kw_only=True)
    approvals: Names = dataclasses.field(default_factory=Names, kw_only=True)
    steps: int = dataclasses.field(default=0, kw_only=True)
    """The number of protocol steps, which do not count as replies."""
    analyses: Names = dataclasses.field(default_factory=Names, kw_only=True)
    """The kinds of analysis behind verified sums."""

    def add(self, entry: Entry) -> None:
        """Count a reply."""
        self.first, self.last = self.first or entry["time"], entry["time"]
        self.projects.add(entry.get("project", ""))
        self.runs.add(entry.get("run") or entry.get("run_id", ""))
        if is_silent_step(entry):
            self.steps += 1
            return
        for selection in entry.get("selections", ()):
            self.selections.add(_shortened(str(selection)))
        for figure in entry.get("figures", ()):
            self.figures.add(_shortened(str(figure).rpartition(" = ")[0]))
        for text in (entry.get("error", ""), *entry.get("texts", ())):
            self.texts.add(_shortened(str(text)))
        if entry.get("outcome") == "refused":
            self.refusals += 1
            return
        self.texts.add(_shortened(entry.get("refusal", "")))  # custom code's, which does not count as a refusal
        if not (request := entry.get("request", "")).startswith(_STEPS):
            self.requests.add(request)
        self.approvals.add(_APPROVALS.get(entry.get("approval", ""), ""))
        is_verified = bool(entry.get("verified")) and "damaged" not in entry
        protection = entry.get("protection") if is_verified else None
        protection = protection if protection in EXPLANATIONS else "unknown"
        self.replies[protection] += 1
        self.size_bytes[protection] += entry.get("bytes", 0)
        self.errors += "error" in entry
        self.has_builtin |= bool(entry.get("builtin"))
        if not is_verified:
            self.apps.add(entry.get("app", ""))
            self.claims.add(entry.get("claimed_protection", ""))
            return
        if request.startswith("analysis ") and protection not in ("none", "text"):
            for kind in entry.get("analyses") or [request.removeprefix("analysis ")]:
                self.analyses.add(_shortened(str(kind)))
        self.epsilon += entry.get("epsilon") or 0.0
        if (rows := entry.get("rows")) is not None:
            self.most_rows = max(rows, self.most_rows or 0)
        if (columns := entry.get("columns", ())) != self._last_columns:
            self._last_columns = columns
            for column in columns:
                self.columns.add(str(column))


EXPLANATIONS = {
    "plain": "Statistics or model updates without protection. The centre can read them, and they can reveal "
    "information about individuals, especially if few rows are behind them.",
    "masked": "Hidden by secure aggregation: the centre learns only the sum over several sites. The sum itself has no "
    "noise, and can still reveal information about individuals.",
    "noised": "With differential privacy: random noise limits what anyone can learn about one person. The centre can "
    "read this site's noised result.",
    "masked+noised": "With differential privacy, and hidden by secure aggregation.",
    "text": "Errors or warnings, which the centre can read. They can depend on single records: for example, they can "
    "reveal that some row has a value that the study asked about.",
    "unknown": "Produced by code other than fedfleet's built-in tasks. The site cannot verify what it sent, so treat "
    "it as unprotected.",
    "none": "Contains no statistic of the records: an initial model, a technical error, a checksum, or the "
    "confirmation that the data fits the study, which reveals that no row has a value that the study forbids. If an "
    "entry has no study's ID, it may also contain errors and warnings about the data.",
}
"""What each protection means, for a reader who is not an engineer."""


@dataclasses.dataclass(frozen=True, slots=True)
class StudyKey:
    """What the runs of one study have in common."""

    project: str
    submitter: str
    purpose: str
    dataset: str
    id: str = dataclasses.field(default="", kw_only=True)


class Overview:
    """Everything that the report shows of a period. In each mapping, ``None`` collects what exceeds the limit."""

    def __init__(self) -> None:
        self.total = Totals()
        self.datasets: dict[str | None, Totals] = {}
        self.studies: dict[StudyKey | None, Totals] = {}
        self.refusals: dict[str | None, Totals] = {}
        self.events: dict[str, collections.deque[Entry]] = collections.defaultdict(
            lambda: collections.deque(maxlen=MAX_EVENTS)
        )
        """The latest entries of each type other than replies."""
        self.event_counts = collections.Counter[str]()

    def add(self, entry: Entry) -> None:
        """Count an entry."""
        if (event := entry["event"]) != "reply":
            if event not in ("start", "gap", "acceptance"):
                self.events[event].append({key: value for key, value in entry.items() if key not in ("text", "state")})
                self.event_counts[event] += 1
            return
        dataset = entry.get("dataset", "")
        project, submitter, purpose = (entry.get(key, "") for key in ("project", "submitter", "purpose"))
        study = StudyKey(project, submitter, purpose, dataset, id=entry.get("study", ""))
        self.total.add(entry)
        _totals(self.studies, study, MAX_STUDIES).add(entry)
        if entry.get("outcome") == "refused":
            _totals(self.refusals, entry.get("refusal", ""), MAX_REASONS).add(entry)
        if entry.get("outcome") != "refused" or dataset in self.datasets or len(self.datasets) < MAX_DATASETS // 2:
            _totals(self.datasets, dataset, MAX_DATASETS).add(entry)
        else:  # requests for datasets that do not exist must not displace those from which something left
            self.datasets.setdefault(None, Totals()).add(entry)


def _totals(groups: dict[K | None, Totals], key: K, limit: int) -> Totals:
    if (found := groups.get(key)) is None:
        slot = key if len(groups) < limit else None
        found = groups.get(slot) or groups.setdefault(slot, Totals())
    return found
