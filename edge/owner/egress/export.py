"""Selects entries of the egress log, and formats them as a table, CSV or JSON."""

from __future__ import annotations

import dataclasses
import datetime
import itertools
import json
import re
from collections.abc import Iterable, Iterator

from edge.owner.egress import withheld
from edge.owner.egress.entries import PROTECTIONS
from edge.owner.egress.state import Entry
from fl import console
from fl.config import unknown
from fl.config.names import printable
from fl.errors import ConfigError
from fl.system.text import counted

CSV_COLUMNS = (
    *("seq", "time", "event", "outcome", "project", "submitter", "run", "run_id", "round", "purpose", "request", "app"),
    *("builtin", "dataset", "columns", "more_columns", "rows", "bytes", "protection", "verified", "claimed_protection"),
    *("epsilon", "epsilon_total", "refusal", "error", "user", "reason", "until", "details", "damaged", "check"),
    *("study", "approval", "selections", "figures", "settings", "required_protection", "accepted_risk", "risks"),
)
TABLE_COLUMNS = ("time (UTC)", "project", "run", "request", "dataset", "rows", "size", "protection", "ε", "details")
MAX_DETAILS_CHARS = 160

_BATCH = 1000
_UNITS = {"m": "minutes", "h": "hours", "d": "days", "w": "weeks"}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The filters of ``fl site log``; an entry must match all that are set."""

    since: str = ""
    """The earliest time, in the log's format."""
    until: str = ""
    """The latest time, inclusive."""
    project: str | None = None
    run: str | None = None
    """A run's name, or Flower's id of it."""
    dataset: str | None = None
    protection: str | None = None
    is_refused: bool = False
    is_unapproved_code: bool = False

    def __post_init__(self) -> None:
        if self.protection is not None and self.protection not in PROTECTIONS:
            raise unknown("value of --protection", self.protection, PROTECTIONS)
        if self.since and self.until and self.since > self.until:
            raise ConfigError(f"--since {self.since} is after --until {self.until}", hint="swap them")

    def matches(self, entry: Entry) -> bool:
        """Return whether an entry is selected."""
        return (
            self.since <= entry["time"] <= (self.until or entry["time"])
            and self.project in (None, entry.get("project", False))
            and self.run in (None, entry.get("run", False), entry.get("run_id", False))
            and self.dataset in (None, entry.get("dataset", False))
            and self.protection in (None, entry.get("protection", False))
            and (not self.is_refused or "refusal" in entry)
            and (not self.is_unapproved_code or _ran_unapproved_code(entry))
        )


def _ran_unapproved_code(entry: Entry) -> bool:
    """Whether an entry shows that custom code ran, and no approval. Of the verified replies, only an error can."""
    if entry["event"] != "reply" or entry.get("builtin") or entry.get("approval") == "owner":
        return False
    return not entry.get("verified") or entry.get("outcome") == "error"


def parse_time(text: str | None, option: str) -> str:
    """Convert a date, a time or an age to the log's format. For ``--until``, a date means the end of that day.

    Raises:
        ConfigError: If the text is none of them.

    Example:
        >>> parse_time("2026-03-01", "--until"), parse_time("2026-03-01T12:00+01:00", "--since")
        ('2026-03-01T23:59:59Z', '2026-03-01T11:00:00Z')
    """
    if text is None:
        return ""
    try:
        if age := re.fullmatch(r"([0-9]{1,6})([mhdw])", text):
            moment = datetime.datetime.now(datetime.UTC) - datetime.timedelta(**{_UNITS[age[2]]: int(age[1])})
        else:
            moment = datetime.datetime.fromisoformat(text)
            if option == "--until" and len(text) <= len("2026-03-01"):
                moment = moment.replace(hour=23, minute=59, second=59)
        moment = moment.astimezone(datetime.UTC) if moment.tzinfo else moment
    except (ValueError, OverflowError) as err:
        raise ConfigError(
            f"{option} is {text[:80]!r}, must be a date, a time or an age",
            hint="such as 2026-03-01, 2026-03-01T14:00 (UTC), 2026-03-01T14:00+01:00, 12h or 7d",
        ) from err
    return moment.replace(tzinfo=None).isoformat(timespec="seconds") + "Z"


def as_json_lines(entries: Iterable[Entry]) -> Iterator[str]:
    """Yield one line per entry. An intact entry is reproduced byte for byte."""
    encoder = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False)
    for entry in entries:
        yield (json.dumps(entry) if "damaged" in entry else encoder.encode(entry)) + "\n"


def as_json(entries: Iterable[Entry]) -> Iterator[str]:
    """Yield the parts of one JSON array."""
    yield "["
    for number, line in enumerate(as_json_lines(entries)):
        yield f"{',' if number else ''}\n{line[:-1]}"
    yield "\n]\n"


def as_csv(entries: Iterable[Entry]) -> Iterator[str]:
    """Yield a CSV file in parts, with text escaped that a spreadsheet would take for a formula."""
    from fl.report.csv_format import table_csv

    yield "\N{BYTE ORDER MARK}"  # without it, Excel does not read the file as UTF-8
    rows = itertools.chain([list(CSV_COLUMNS)], map(_csv_row, entries))
    while batch := list(itertools.islice(rows, _BATCH)):
        yield table_csv(batch[0], batch[1:])


def _rows(entry: Entry) -> str:
    if (rows := entry.get("rows")) is not None:
        return f"{rows:,}"
    return "unknown" if entry.get("claimed_protection") in ("plain", "masked") else ""


def table_row(entry: Entry) -> list[str]:
    """Return the cells of ``TABLE_COLUMNS``."""
    is_reply = entry["event"] == "reply"
    epsilon = entry.get("epsilon")
    details = ("DAMAGED ENTRY: " if "damaged" in entry else "") + describe(entry)
    cells = [
        entry["time"].replace("T", " ").removesuffix("Z"),
        entry.get("project", ""),
        entry.get("run") or entry.get("run_id", ""),
        entry.get("request", "") if is_reply else f"({entry['event']})",
        entry.get("dataset", ""),
        _rows(entry),
        console.human_bytes(entry.get("bytes", 0)) if is_reply else "",
        "refused" if entry.get("outcome") == "refused" else entry.get("protection", ""),
        "" if epsilon is None or not entry.get("verified") else f"+{epsilon:.3g}",
        details if len(details) <= MAX_DETAILS_CHARS else details[: MAX_DETAILS_CHARS - 1] + "…",
    ]
    return [printable(cell) for cell in cells]


def describe(entry: Entry) -> str:
    """Describe what the table has no column for."""
    user, reason = entry.get("user", ""), entry.get("reason", "")
    match entry["event"]:
        case "reply":
            return _describe_reply(entry)
        case "decision":
            return _describe_decision(entry)
        case "withheld":
            return withheld.describe(entry)
        case "console_user":
            return f"{user} {reason}"
        case "pause":
            return f"the site was {entry.get('outcome', '')} by {user}" + (f": {reason}" if reason else "")
        case "serving":
            return _describe_serving(entry)
        case "acceptance":
            return f"{user} accepted the gap ({reason}): {'; '.join(map(str, entry.get('findings', ())))}"
        case "recovery":
            return f"{user} continued after the rollback ({reason}): {entry.get('finding', '')}"
        case "policy" if "lost_version" in entry:
            return f"the owner lets the site work without its version {entry['lost_version']} policy: {reason}"
        case "policy":
            return f"{entry.get('file', '')} is now " + (f"{entry['sha256'][:12]}" if entry.get("sha256") else "absent")
        case "start":
            return "the log was created"
    return str(reason)


def _describe_decision(entry: Entry) -> str:
    study = f"study {entry['study']} " if entry.get("study") else ""
    until = f" until {entry['until']}" if entry.get("until") else ""
    text = f"{study}{entry.get('outcome', '')} by {entry.get('user', '')}{until}"
    if entry.get("risks"):
        text += f", accepting: {' '.join(_texts(entry, 'risks'))}"
    elif entry.get("accepted_risk"):  # an entry without ``risks`` keeps the text of the reports that quote it
        text += ", accepting the risk that it can set apart few people"
    return f"{text}: {entry['reason']}" if entry.get("reason") else text


def _describe_reply(entry: Entry) -> str:
    if entry.get("outcome") == "refused":
        return "; ".join([str(entry.get("refusal", "")), *_texts(entry)])
    parts = [f"error: {entry['error']}"] if "error" in entry else []
    parts += _texts(entry)
    if not entry.get("verified"):
        claim = f", which claims {entry['claimed_protection']}" if "claimed_protection" in entry else ""
        parts.insert(0, f"custom code {entry.get('app', '')[:8]}{claim}")
    if columns := entry.get("columns"):
        more = len(columns) - 4 + entry.get("more_columns", 0)
        parts.append(", ".join(map(str, columns[:4])) + (f" and {counted(more, 'more column')}" if more > 0 else ""))
    if study := entry.get("study"):
        parts.append(f"{'approved ' if entry.get('approval') == 'owner' else ''}study {study}")
    if entry.get("repeated"):
        parts.append("repeats a stored reply")
    return "; ".join([*parts, *_texts(entry, "selections")])


def _describe_serving(entry: Entry) -> str:
    state = str(entry.get("rollout")).replace("_", " ")
    parts = [f"model {entry.get('alias')} v{entry.get('latest')}: {state}", entry.get("reason", "")]
    if "drift" in entry:
        parts.append(f"drift in {', '.join(map(str, entry['drift']))}" if entry["drift"] else "no drift")
    labels = {"requests": "requests", "errors": "errors", "p95_ms": "95th percentile of latency (ms)"}
    parts += [f"{label}: {entry[key]}" for key, label in labels.items() if key in entry]
    return "; ".join(filter(None, [*parts, "enough requests to be assessed" if entry.get("has_traffic") else ""]))


def _texts(entry: Entry, key: str = "texts") -> list[str]:
    more = [f"and {counted(count, f'more {key[:-1]}')}"] if (count := entry.get(f"more_{key}")) else []
    return [*map(str, entry.get(key, ())), *more]


def _csv_row(entry: Entry) -> list[str]:
    values = {**entry, "columns": " | ".join(map(str, entry.get("columns", ())))}
    values |= {key: " | ".join(_texts(entry, key)) for key in ("selections", "figures", "settings", "risks")}
    values["details"] = " | ".join(_texts(entry)) if entry["event"] == "reply" else describe(entry)
    cells = ["" if (value := values.get(key)) is None else str(value).strip() for key in CSV_COLUMNS]
    # A spreadsheet that separates cells with semicolons would start a cell at a formula after one.
    cells = [re.sub(r';(?=[\s"]*[=+\-@])', ";'", cell) if ";" in cell else cell for cell in cells]
    return [cell if cell.isprintable() else printable(cell) for cell in cells]
