"""Exponential backoff."""

from __future__ import annotations


def backoff_s(retries: int, first_s: float, longest_s: float, *, factor: float = 2.0) -> float:
    """Return the delay after this many earlier retries, without jitter. A negative number counts as none.

    Example:
        >>> [backoff_s(retries, 0.5, 30.0) for retries in (-1, 0, 1, 2, 10_000)]
        [0.5, 0.5, 1.0, 2.0, 30.0]
    """
    return min(longest_s, first_s * factor ** min(max(retries, 0), 64))  # a larger power could overflow
