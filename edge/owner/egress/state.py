"""The head file: where the egress log ends, and a summary of its entries, so that appending never reads the log."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Mapping
from typing import Any

from fl.system.files.hash_chain import decode_line, encode_line

HEAD = "head.json"
FORMAT = 1
PAGE_BYTES = 4096
"""The head file is padded to one page, so that it can be overwritten in place."""

Entry = dict[str, Any]
"""One line of the log; ``docs/reference/egress-log.md`` lists the keys."""

PROTECTED = ("none", "noised", "masked+noised", "text")
"""The protections that keep a privacy bound valid. Where differential privacy applies, a reply has only fixed texts."""

ANY_DATASET = "*"
"""Takes the place of a dataset's name for unprotected replies that only the centre still knows of."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """What the entries add up to. ``apply`` is the only way to change it, so it can be rebuilt from the log."""

    replies: int = 0
    """The number of the last reply that was not a refusal."""
    reply_digest: str = ""
    """The ``witness_digest`` of that reply's entry."""
    unwitnessed: int = 0
    """Replies up to this number precede a known gap, so the centre's mark is not compared with them."""
    ledgers: Mapping[str, Mapping[str, Any]] = dataclasses.field(default_factory=dict)
    """The furthest known position of each privacy ledger, by budget; see ``edge.owner.egress.ledgers``."""
    lost_charges: int = 0
    """The number of charges that the ledgers no longer contain, and that the owner has accounted for."""
    unprotected: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The time of the last reply without verified noise, by dataset."""
    unprotected_replies: int = 0
    """The number of such replies."""
    policies: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The SHA-256 of the last logged ``policy.toml`` and ``datasets.toml``, by file name."""
    gap: str = ""
    """The first gap in the log that the owner has not accepted."""
    rollback: str = ""
    """The rollback of a privacy ledger on which the owner has not decided."""
    witnessed_charges: int = 0
    """The number of charges that the centre knew of when it revealed that rollback."""
    restore: str = ""
    """The restore or loss of the state directory that the owner has not confirmed; see ``lost_state``."""
    is_budget_unstated: bool = False
    """Whether ``rollback`` follows from such a loss, so that it holds only private work once that is confirmed."""
    awaits_centre: bool = False
    """Whether the centre's marks are yet to be compared after such a loss."""
    known_rho: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """The totals that the owner has yet to account for, by ``edge.owner.egress.spending.mark_name``."""

    @property
    def charges(self) -> int:
        """The number of charges to any budget, up to the last reply."""
        return self.lost_charges + sum(int(position["charges"]) for position in self.ledgers.values())

    def apply(self, entry: Entry) -> Summary:
        """Return the summary after one more entry."""
        changes = dict(entry.get("state", {}))
        if "reply" in entry:
            changes |= {"replies": entry["reply"], "reply_digest": witness_digest(entry)}
        if entry.get("protection", "none") not in PROTECTED:
            changes["unprotected"] = {**self.unprotected, entry["dataset"]: entry["time"]}
            changes["unprotected_replies"] = self.unprotected_replies + 1
        elif entry.get("lost_unprotected"):
            changes["unprotected"] = {**self.unprotected, ANY_DATASET: entry["time"]}
        return dataclasses.replace(self, **{key: value for key, value in changes.items() if key in _SUMMARY_KEYS})


_SUMMARY_KEYS = frozenset(field.name for field in dataclasses.fields(Summary))


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Head:
    """The end of the log. It is written after each entry, so the log may be longer after a crash, but never shorter."""

    segment: int = 0
    """The number of the file that is appended to; 0 before the first entry."""
    seq: int = 0
    """The number of the last entry."""
    check: str = ""
    """Its checksum."""
    size_bytes: int = 0
    """The offset of its end."""
    mtime_ns: int = 0
    """The file's modification time after that entry. Any other value causes the whole file to be verified once."""
    summary: Summary = dataclasses.field(default_factory=Summary)
    refusals: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """The Unix time at which each recent refusal was logged, by its digest."""

    def encode(self) -> bytes:
        """Return the content of the head file: one line with its own checksum, and padding."""
        line, _ = encode_line({"seq": 0, "format": FORMAT, "head": dataclasses.asdict(self)}, "")
        return line[:-1].ljust(PAGE_BYTES - 1) + b"\n"

    @classmethod
    def decode(cls, content: bytes) -> Head | None:
        """Parse a head file, ignoring the keys of later releases; ``None`` if it is invalid."""
        try:
            found = (decode_line(content.rstrip(), 0, "") or {})["head"]
            summary = _typed(Summary(), found.pop("summary"))
            _ = summary.charges
            return dataclasses.replace(_typed(cls(), found), summary=summary)  # type: ignore[no-any-return]
        except (ValueError, KeyError, TypeError, AttributeError):
            return None


def _typed(defaults: Any, values: Mapping[str, Any]) -> Any:
    """Replace the fields of a dataclass with the known values, which must have the types of the defaults."""
    known = {field.name: values[field.name] for field in dataclasses.fields(defaults) if field.name in values}
    if any(type(value) is not type(getattr(defaults, key)) for key, value in known.items()):
        raise TypeError("a value has the wrong type")
    return dataclasses.replace(defaults, **known)


def head_position(content: bytes) -> int:
    """Return the number of entries that a head file counts, to compare two copies; 0 if it is invalid."""
    head = Head.decode(content)
    return head.seq if head else 0


def witness_digest(entry: Entry) -> str:
    """Return the digest of an entry that the centre may keep.

    The checksum itself would let the centre test guesses about the next entry, such as its row count. Each checksum
    depends on the random ``nonce`` of the file's first entry, so its digest reveals nothing.
    """
    return hashlib.sha256(f"fedfleet egress witness v1\n{entry['check']}".encode()).hexdigest()
