"""Describes a Flower app's outgoing messages by digests, and explains how a resumed app differs from its recording."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from flwr.app import ArrayRecord, Message

from fl.errors import RunError
from fl.flower.wire.app_messages import Record, record_digest
from fl.system.text import counted

Description = dict[str, Any]
"""A message's ``node``, ``type``, ``group`` and ``records``: a digest for each array record or other value."""

CAUSES = (
    "the app depends on something that is not replayed, such as the clock, context.run_id, files that it wrote, "
    "unseeded randomness, the order of threads, or a changed package; remove the cause and start a new run"
)
_DIGEST_CHARS = 32
_MAX_NAME_CHARS = 80


class DivergenceError(RunError):
    """A resumed Flower app did something other than what it had done before the restart."""

    def __init__(self, message: str, *, hint: str | None = CAUSES) -> None:
        super().__init__(message, hint=hint)


def describe(messages: Sequence[Message]) -> list[Description]:
    """Describe messages by all that a site computes from, which excludes the run id, the creation time and the TTL."""
    known: dict[tuple[str, int], list[list[str]]] = {}
    described = []
    for message in messages:
        records: list[list[str]] = []
        for name, record in message.content.items():
            if (name, id(record)) not in known:
                known[name, id(record)] = _digests(name, record)
            records += known[name, id(record)]
        metadata = message.metadata
        described.append(
            {
                "node": metadata.dst_node_id,
                "type": metadata.message_type,
                "group": metadata.group_id,
                "records": records,
            }
        )
    return described


def round_of(messages: Sequence[Message]) -> int | None:
    """Return the round that messages name, as Flower's strategies do in a config or the legacy server in the group."""
    for record in messages[0].content.config_records.values():
        if type(number := record.get("server-round")) is int:
            return number
    found = re.fullmatch(r"[0-9]{1,9}", messages[0].metadata.group_id)
    return int(found[0]) if found else None


def difference(recorded: Sequence[Description], actual: Sequence[Description], sites: Mapping[int, str]) -> str:
    """Return the first difference between two unequal lists of messages."""

    def site(message: Description) -> str:
        return sites.get(message["node"], f"node {message['node']}")

    for old, new in zip(recorded, actual, strict=False):
        if old["node"] != new["node"]:
            return f"it sends a message to {site(new)} instead of {site(old)}"
        for field in ("type", "group"):
            if old[field] != new[field]:
                return (
                    f"the message to {site(old)} has the {field} {_quote(new[field])} instead of {_quote(old[field])}"
                )
        if old != new:
            before, after = dict(old["records"]), dict(new["records"])
            changed = [name for name in {**before, **after} if before.get(name) != after.get(name)]
            what = ", ".join(changed[:3]) if changed else "the order of its records or keys"
            return f"the {old['type']} message to {site(old)} differs in {what}"
    return f"it sends {counted(len(actual), 'message')} instead of {len(recorded)}"


def _digests(name: str, record: Record) -> list[list[str]]:
    if isinstance(record, ArrayRecord) or not record:
        return [[f"content[{name!r}]", record_digest(record)[:_DIGEST_CHARS]]]
    return [
        [f"content[{name!r}][{key!r}]", record_digest(type(record)({key: value}))[:_DIGEST_CHARS]]  # type: ignore[dict-item]
        for key, value in record.items()
    ]


def _quote(text: str) -> str:
    return repr(text[:_MAX_NAME_CHARS])
