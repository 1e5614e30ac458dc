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
import functools
import hmac
import struct

import numpy as np

from fl.arrays import I64
from fl.data import identities
from fl.data.identities import U64, Examples

SIZE = 32
MAX_COLLISIONS = 0.1
"""If a larger share of the contents has several identities, an equal content does not mean the same example."""
CERTAIN_MOVES = 12
"""Chance gives this many moved places less than once in 10,000 comparisons, even with ``MAX_COLLISIONS``."""
_READING = struct.Struct("2s")
_PLACE = struct.Struct("2s2s1s")
"""The digests of an identity, of an example's content, and of that example's identity."""


class Relation(enum.Enum):
    """What two samples show about the identities."""

    SAME = enum.auto()
    REPLACED = enum.auto()
    """Examples have other identities than before."""
    DOUBTFUL = enum.auto()
    """They seem to, but new examples may equal earlier ones by chance."""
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
        contents, owners = _distinctive(identities.combine(contents_N, seed), identities_N)
        if not len(contents):
            contents = owners = np.sort(identities.combine(identities_N, seed))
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
    has_moved = [before[2] != now[2] if before[1] == now[1] else None for before, now in pairs]
    has_remained = [before[0] == now[0] for before, now in pairs]
    if has_moved.count(True) >= CERTAIN_MOVES:
        return Relation.REPLACED
    # A few corrections, such as merged patient records, move too few examples to matter.
    for view in (has_moved[0::2], has_moved[1::2], has_moved):
        expected = max(len(view) - view.count(None), sum(has_remained) * len(view) / SIZE)
        if view.count(True) >= max(3, expected / 4):
            return Relation.DOUBTFUL
    return Relation.SAME if any(has_remained) or False in has_moved else Relation.UNRELATED


@functools.lru_cache(maxsize=1024)  # every reply of a run has the same sample
def compare_all(sample: str, earlier: frozenset[str]) -> Relation:
    """Return a sample's worst relation to earlier ones.

    Data that grows or rolls over may have nothing left of an early version. A chain of versions then relates them.
    """
    found = {other: compare(other, sample) for other in earlier}
    for relation in (Relation.REPLACED, Relation.DOUBTFUL):
        if relation in found.values():
            return relation
    related = [other for other in earlier if found[other] is Relation.SAME]
    unrelated = earlier.difference(related)
    for link in related:
        reached = {other for other in unrelated if compare(other, link) is Relation.SAME}
        related += reached
        unrelated -= reached
    return Relation.UNRELATED if unrelated else Relation.SAME


def _distinctive(contents_N: U64, identities_N: U64) -> tuple[U64, U64]:
    """Return the sorted contents that have only one identity, and those identities; none above ``MAX_COLLISIONS``."""
    order_N = np.argsort(contents_N)
    contents_N, identities_N = contents_N[order_N], identities_N[order_N]
    starts = np.flatnonzero(np.concatenate([[True], contents_N[1:] != contents_N[:-1]]))
    has_one = np.minimum.reduceat(identities_N, starts) == np.maximum.reduceat(identities_N, starts)
    starts = starts[has_one & (has_one.mean() >= 1 - MAX_COLLISIONS)]
    return contents_N[starts], identities_N[starts]


def _successors(ordered: U64) -> I64:
    """Return the index of the hash that follows each of ``SIZE`` evenly spaced points on a ring."""
    points_K = np.arange(SIZE, dtype=np.uint64) * np.uint64(2**64 // SIZE)
    return np.searchsorted(ordered, points_K) % len(ordered)
