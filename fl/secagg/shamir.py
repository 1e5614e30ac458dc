"""Shamir's secret sharing of 32-byte secrets over the prime 2**256 + 297.

This is the only primitive implemented here; all others come from ``cryptography``. Python's integers are not
constant-time. Shares are computed on the machine that owns the secret, and combined by the server after they are
revealed, so timing only leaks to a process on the same machine, which is outside the threat model (docs/secagg).

Shamir, How to share a secret, CACM 1979.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence

PRIME = 2**256 + 297
SHARE_BYTES = 33
COEFFICIENT_BYTES = 48
"""Random bytes reduced to a coefficient; 16 more than the prime's, so the bias is below 2**-120."""

REDUCE_EVERY = 16
"""Horner steps between reductions: x has at most 13 bits, so numbers stay below 500 bits."""

TABULATE_ABOVE = 64
"""Above this threshold, shares are computed faster by forward differences. The test vectors use powers of x."""

Random = Callable[[int], bytes]
"""A source of secret random bytes with the signature of ``os.urandom``."""


def split(secret: bytes, threshold: int, count: int, random: Random) -> list[bytes]:
    """Split a secret into shares, of which any ``threshold`` reconstruct it and fewer reveal nothing.

    Args:
        secret: 32 bytes.
        threshold: t, from 1.
        count: How many shares; the holder with index ``i`` (from 1) gets ``shares[i - 1]``.
        random: Secret randomness.

    Returns:
        ``count`` shares of 33 bytes.
    """
    if len(secret) != 32 or not 1 <= threshold <= count:
        raise ValueError(f"cannot share {len(secret)} bytes among {count} with threshold {threshold}")
    noise = random(COEFFICIENT_BYTES * (threshold - 1))
    coefficients = [
        int.from_bytes(noise[start : start + COEFFICIENT_BYTES], "big") % PRIME
        for start in range(0, len(noise), COEFFICIENT_BYTES)
    ]
    coefficients.append(int.from_bytes(secret, "big"))
    if threshold > TABULATE_ABOVE:
        values = tabulate(coefficients, count, PRIME)
    else:
        values = [evaluate(coefficients, x, PRIME) for x in range(1, count + 1)]
    return [value.to_bytes(SHARE_BYTES, "big") for value in values]


def tabulate(differences: Sequence[int], count: int, prime: int) -> list[int]:
    """Evaluate a polynomial at 1 to ``count`` from its forward differences at 0, highest first, using only additions.

    It is the sum of ``d_k * comb(x, k)``. These are a basis of the polynomials as the powers of x are, so uniform
    differences give a uniform polynomial whose value at 0 is ``d_0``.
    """
    column = [0] * (count + 1 - len(differences))
    for step, difference in enumerate(differences, start=1):
        column = list(itertools.accumulate(column, initial=difference))
        if step % TABULATE_ABOVE == 0:
            column = [value % prime for value in column]
    return [value % prime for value in column[1:]]


def evaluate(coefficients: Sequence[int], x: int, prime: int) -> int:
    """Evaluate a polynomial at ``x``, highest coefficient first, modulo a prime."""
    value = 0
    for start in range(0, len(coefficients), REDUCE_EVERY):
        for coefficient in coefficients[start : start + REDUCE_EVERY]:
            value = value * x + coefficient
        value %= prime
    return value


def lagrange_at_zero(points: Sequence[int], prime: int = PRIME) -> list[int]:
    """Return the Lagrange coefficients at 0 for shares at these distinct positive points."""
    if len(set(points)) != len(points) or min(points) < 1:
        raise ValueError("shares need distinct positive points")
    factors = []
    for point in points:
        top, bottom = 1, 1
        for other in points:
            if other != point:
                top = top * other % prime
                bottom = bottom * (other - point) % prime
        factors.append(top * pow(bottom, -1, prime) % prime)
    return factors


def combine(shares: Mapping[int, bytes], factors: Mapping[int, int]) -> int:
    """Reconstruct the secret as an integer below the prime.

    Args:
        shares: By point, exactly threshold of them.
        factors: ``lagrange_at_zero`` of the same points.
    """
    return sum(int.from_bytes(share, "big") * factors[point] for point, share in shares.items()) % PRIME


def secret_bytes(number: int) -> bytes | None:
    """Convert a reconstructed secret to 32 bytes; ``None`` if it is too large because shares were wrong."""
    return number.to_bytes(32, "big") if number < 2**256 else None
