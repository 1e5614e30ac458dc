"""Reads from the egress log what the owner's policy and datasets file said in the past."""

from __future__ import annotations

import contextlib
import datetime
import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.home import Home
from edge.owner import closed_policy, datasets
from edge.owner.egress.state import Entry
from fl.config.toml import parse_toml
from fl.errors import ConfigError, FLError
from fl.policy import upgrade
from fl.policy.loader import Policy


def events(home: Home) -> tuple[Entry, ...]:
    """Return the logged versions of the files, the decisions and the log's gaps, oldest first."""
    with contextlib.suppress(OSError, FLError):
        return _read(home.egress, sum(path.stat().st_size for path in home.egress.glob("*.jsonl")))
    return ()


@functools.lru_cache(maxsize=1)
def _read(directory: Path, _size_bytes: int) -> tuple[Entry, ...]:
    from edge.owner.egress.reader import Reader

    entries = ({"event": "gap"} if entry.get("damaged") else entry for entry in Reader(directory).forward())
    return tuple(entry for entry in entries if entry["event"] in ("policy", "decision", "gap"))


def is_version_of(event: Entry, path: Path) -> bool:
    """Whether an event records the text of this file."""
    return event["event"] == "policy" and event.get("file") == path.name and "text" in event


def tables_in(home: Home, event: Entry) -> Mapping[str, Any]:
    """Return the tables of a logged policy, none for a missing file; raises ``FLError`` if it is invalid or cut off."""
    tables = parse_toml(_text(event), str(home.policy)) if event["sha256"] else {}
    Policy.from_tables(tables)
    return tables


def policies_since(home: Home, since_s: float) -> list[Policy]:
    """Return the valid policies under which the site may have answered since a time."""
    policies: list[Policy] = []
    was_open = closed_policy.read(home).is_upgraded  # a missing key then counts as permission, which is the safe guess
    for event in reversed(events(home)):
        if is_version_of(event, home.policy):
            with contextlib.suppress(FLError):
                tables = tables_in(home, event)
                policies.append(Policy.from_tables(upgrade.as_in_0_5(tables) if was_open else tables))
            if datetime.datetime.fromisoformat(event["time"]).timestamp() + 1 < since_s:  # whole seconds
                break
    return policies


def datasets_in(home: Home, event: Entry | None) -> Mapping[str, datasets.Dataset] | None:
    """Return the logged datasets, or ``None`` if there was no file. Raises as ``tables_in``."""
    return datasets.parse(_text(event), home.datasets) if event and event["sha256"] else None


def _text(event: Entry) -> str:
    from edge.owner.egress.entries import MAX_POLICY_BYTES

    text: str = event["text"]
    if len(text.encode("utf-8-sig")) >= MAX_POLICY_BYTES:
        raise ConfigError("the log has only the start of the file")
    return text
