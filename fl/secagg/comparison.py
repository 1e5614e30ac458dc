"""Compares the sites' digests in a masked sum, so that one of them, the sender, learns which of its own all share.

Each pair of sites has a key of the session that the centre never learns. For each digest, one site of the pair adds its
HMAC under that key, and the other subtracts the HMAC of its own digest. The sender also adds a blind: the digest's HMAC
under a key that only it has. The terms cancel exactly if all digests are equal, and the sum is then the blind.

Guarantees:
    Any other sum is pseudorandom. The centre can therefore neither test a guess against it nor correct it to the blind,
    even if it knows every site's digests. A colluding site cannot cancel the term of the sender and an honest site. A
    site that drops out leaves its peers' terms in the sum, which then proves nothing.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping

import numpy as np

from fl.secagg.sidevector import COUNT, U64

WORDS = 2
"""The 64-bit words of the side vector for each digest."""


def term(site: str, pair_keys: Mapping[str, bytes], digest: bytes) -> U64:
    """Return what a site adds for a digest, given the key that it shares with each other site."""
    total = np.zeros(WORDS, np.uint64)
    for other, key in pair_keys.items():
        total = total + _tag(key, digest) if site < other else total - _tag(key, digest)
    return total


def blind(own_key: bytes, digest: bytes) -> U64:
    """Return what the sender adds to its ``term``."""
    return _tag(own_key, digest)


def is_proof(total: str, own_key: bytes, digest: bytes) -> bool:
    """Return whether a sum from ``total_of`` shows that every site of its session had the sender's digest."""
    return hmac.compare_digest(total.encode(), _encode(blind(own_key, digest)).encode())


def names(slot: int | str) -> list[str]:
    """Return the names of one comparison's words in the side vector."""
    return [f"{COUNT}{slot}/{word}" for word in range(WORDS)]


def as_metrics(slot: int | str, words: U64) -> dict[str, int]:
    """Return a site's words by their names."""
    return dict(zip(names(slot), words.tolist(), strict=True))


def total_of(slot: int | str, totals: Mapping[str, float]) -> str:
    """Return one comparison's sum in hexadecimal, given ``SideSum.totals``."""
    return _encode(np.array([totals.get(name, 0) for name in names(slot)], np.int64).view(np.uint64))


def is_zero(slot: int | str, totals: Mapping[str, float]) -> bool:
    """Return whether the digests of a comparison without a blind were equal."""
    return not any(totals.get(name) for name in names(slot))


def _tag(key: bytes, digest: bytes) -> U64:
    return np.frombuffer(hmac.digest(key, digest, "sha256"), "<u8", WORDS)


def _encode(words: U64) -> str:
    return words.astype("<u8").tobytes().hex()
