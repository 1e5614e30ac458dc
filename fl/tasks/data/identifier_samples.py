"""Shows whether a site's identifiers were replaced, which moves a split by them, while other changes are allowed.

A sample has short keyed digests of ``SIZE`` identifiers, and of ``SIZE`` examples with their identifiers. They are
chosen by consistent hashing (Karger et al. 1997), so that two versions of a dataset mostly give the same ones.

The digests and the choice depend on the site's key and on the settings that affect reading. The centre can therefore
neither test a guess, nor vary a setting and see whether it affects a sampled example. A sample's form does not depend
on the data.

Shape letters: N examples, K sampled places.
"""

from __future__ import annotations

import base64
import enum
import hmac
import struct

import numpy as np

from fl.arrays import I64
from fl.data import identities
from fl.data.identities import U64, Examples

SIZE = 32
_READING = struct.Struct("2s")
_PLACE = struct.Struct("2s2s1s")
"""The digests of an identifier, of an example's content, and of that example's identifier."""


class Relation(enum.Enum):
    """What two samples show about the identifiers."""

    SAME = enum.auto()
    REPLACED = enum.auto()
    """Examples have other identifiers than before."""
    UNRELATED = enum.auto()
    """No identifier and no example remains, or the samples have different keys or settings."""


def take(examples: Examples, key: bytes) -> str:
    """Return the sample of a site's examples, of which there must be at least one."""
    key = hmac.digest(key, examples.reading.encode(errors="replace"), "sha256")

    def digest(*parts: object) -> bytes:
        return hmac.digest(key, repr(parts).encode(), "sha256")

    seed = np.frombuffer(digest("order"), "<u8", count=1)
    identifiers_N = identities.combine(examples.identifiers_N, seed)
    distinct = np.unique(identifiers_N)
    contents, owners = _with_one_identifier(identities.combine(examples.contents_N, seed), identifiers_N)
    if not len(contents):
        contents = owners = distinct
    chosen_K = _successors(contents)
    places = zip(
        distinct[_successors(distinct)].tolist(), contents[chosen_K].tolist(), owners[chosen_K].tolist(), strict=True
    )
    packed = (
        _PLACE.pack(digest("identifier", k, identifier), digest("content", k, content), digest(k, content, owner))
        for k, (identifier, content, owner) in enumerate(places)
    )
    return base64.b64encode(_READING.pack(digest("reading")) + b"".join(packed)).decode()


def compare(first: str, second: str) -> Relation:
    """Compare two samples. A damaged one is unrelated to every other."""
    try:
        one, other = (base64.b64decode(sample, validate=True) for sample in (first, second))
        pairs = list(zip(*(_PLACE.iter_unpack(it[_READING.size :]) for it in (one, other)), strict=True))
    except (ValueError, struct.error):
        return Relation.UNRELATED
    if one[: _READING.size] != other[: _READING.size]:
        return Relation.UNRELATED
    has_moved = [before[2] != now[2] for before, now in pairs if before[1] == now[1]]
    # A few corrected identifiers, such as those of merged patient records, move too few examples to matter.
    if sum(has_moved) >= max(2, len(has_moved) / 4):
        return Relation.REPLACED
    has_remained = not all(has_moved) or any(before[0] == now[0] for before, now in pairs)
    return Relation.SAME if has_remained else Relation.UNRELATED


def _with_one_identifier(contents_N: U64, identifiers_N: U64) -> tuple[U64, U64]:
    """Return the sorted contents that occur under only one identifier, and those identifiers."""
    order_N = np.argsort(contents_N)
    contents_N, identifiers_N = contents_N[order_N], identifiers_N[order_N]
    starts = np.flatnonzero(np.concatenate([[True], contents_N[1:] != contents_N[:-1]]))
    starts = starts[np.minimum.reduceat(identifiers_N, starts) == np.maximum.reduceat(identifiers_N, starts)]
    return contents_N[starts], identifiers_N[starts]


def _successors(ordered: U64) -> I64:
    """Return the index of the hash that follows each of ``SIZE`` evenly spaced points on a ring."""
    points_K = np.arange(SIZE, dtype=np.uint64) * np.uint64(2**64 // SIZE)
    return np.searchsorted(ordered, points_K) % len(ordered)
