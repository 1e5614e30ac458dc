"""Shows whether a site's examples have new identities, which moves the split, while other changes are allowed.

A sample has short keyed digests of ``SIZE`` identities, and of ``SIZE`` examples with their identities. They are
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
"""The digests of an identity, of an example's content, and of that example's identity."""


class Relation(enum.Enum):
    """What two samples show about the identities."""

    SAME = enum.auto()
    REPLACED = enum.auto()
    """Examples have other identities than before."""
    UNRELATED = enum.auto()
    """No identity and no example remains, or the samples have different keys or settings."""


def take(examples: Examples, key: bytes) -> str:
    """Return the sample of a site's examples, of which there must be at least one."""
    key = hmac.digest(key, examples.reading.encode(errors="replace"), "sha256")

    def digest(*parts: object) -> bytes:
        return hmac.digest(key, repr(parts).encode(), "sha256")

    seed = np.frombuffer(digest("order"), "<u8", count=1)
    identities_N = identities.combine(examples.identities_N, seed)
    ordered_N = np.sort(identities_N)
    views = []
    for contents_N in examples.contents:
        contents, owners = _with_one_identity(identities.combine(contents_N, seed), identities_N)
        if not len(contents):
            contents = owners = ordered_N
        chosen_K = _successors(contents)
        views.append(list(zip(contents[chosen_K].tolist(), owners[chosen_K].tolist(), strict=True)))
    packed = []
    for k, identity in enumerate(ordered_N[_successors(ordered_N)].tolist()):
        content, owner = views[k % len(views)][k]
        packed.append(_PLACE.pack(digest("identity", k, identity), digest(k, content), digest(k, content, owner)))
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
    # A few corrections, such as merged patient records, move too few examples to matter.
    for view in (pairs[0::2], pairs[1::2], pairs):
        has_moved = [before[2] != now[2] for before, now in view if before[1] == now[1]]
        if sum(has_moved) >= max(2, len(has_moved) / 4):
            return Relation.REPLACED
    has_remained = any(before[0] == now[0] or before[1:] == now[1:] for before, now in pairs)
    return Relation.SAME if has_remained else Relation.UNRELATED


def _with_one_identity(contents_N: U64, identities_N: U64) -> tuple[U64, U64]:
    """Return the sorted contents that occur under only one identity, and those identities."""
    order_N = np.argsort(contents_N)
    contents_N, identities_N = contents_N[order_N], identities_N[order_N]
    starts = np.flatnonzero(np.concatenate([[True], contents_N[1:] != contents_N[:-1]]))
    starts = starts[np.minimum.reduceat(identities_N, starts) == np.maximum.reduceat(identities_N, starts)]
    return contents_N[starts], identities_N[starts]


def _successors(ordered: U64) -> I64:
    """Return the index of the hash that follows each of ``SIZE`` evenly spaced points on a ring."""
    points_K = np.arange(SIZE, dtype=np.uint64) * np.uint64(2**64 // SIZE)
    return np.searchsorted(ordered, points_K) % len(ordered)
