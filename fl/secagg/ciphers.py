"""Seekable stream ciphers for masks and noise, with the fastest AES-CTR implementation on this machine.

OpenSSL uses a processor's widest AES instructions for GCM, but often narrower ones for plain CTR. GCM encrypts in
counter mode, so GCM over zeros, started at the right counter, is bit-identical to the CTR stream; its tag is never
used. Long streams are generated this way where it is faster. See NIST SP 800-38D, section 7.1.
"""

from __future__ import annotations

import functools
import time

from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes

from fl.secagg.profiles import CHACHA_SUITE

BLOCK_BYTES = 128 << 10
"""Bytes per call: this much keystream and the matching part of the vector fit in the L2 cache."""

GCM_MIN_BYTES = 1 << 20
"""Minimum stream length that justifies the 50 µs needed to compute GCM's IV."""

GCM_MAX_BYTES = 1 << 35
"""Longer streams use CTR, because GCM is limited to 2**36 - 32 bytes."""

_ZEROS = memoryview(bytes(BLOCK_BYTES))
_POLYNOMIAL = 1 << 128 | 0x87  # x^128 + x^7 + x^2 + x + 1


def cipher(key: bytes, offset_bytes: int, suite: str, *, length_bytes: int = 0) -> CipherContext:
    """Return the suite's stream cipher for a key.

    Args:
        key: 32 bytes.
        offset_bytes: The starting position in the stream, a multiple of 64.
        suite: The cipher suite.
        length_bytes: How much will be read, if known. It selects the implementation, and never changes the output.
    """
    assert offset_bytes % 64 == 0
    if suite == CHACHA_SUITE:
        counter = (offset_bytes // 64).to_bytes(8, "little")
        return Cipher(algorithms.ChaCha20(key, counter + bytes(8)), mode=None).encryptor()
    if length_bytes >= GCM_MIN_BYTES and offset_bytes + length_bytes <= GCM_MAX_BYTES and gcm_is_faster():
        return counter_through_gcm(key, offset_bytes)
    return _counter(key, offset_bytes)


def fill(context: CipherContext, out: memoryview) -> None:
    """Write the next ``len(out)`` bytes of keystream, at most a block.

    A cipher does not report a buffer that is longer than its input, so the number of written bytes is checked. A byte
    that is not written would leave a parameter unmasked.
    """
    written = context.update_into(_ZEROS[: len(out)], out)
    if written != len(out):
        raise RuntimeError(f"the cipher wrote {written} of {len(out)} bytes")


@functools.cache
def gcm_is_faster() -> bool:
    """Return whether GCM is clearly faster than CTR on this machine, by a benchmark of under a millisecond."""
    contexts = {"ctr": _counter(bytes(32), 0), "gcm": counter_through_gcm(bytes(32), 0)}
    out, best_s = memoryview(bytearray(BLOCK_BYTES)), dict.fromkeys(contexts, 1.0)
    for _ in range(8):
        for name, context in contexts.items():
            before = time.perf_counter()
            fill(context, out)
            best_s[name] = min(best_s[name], time.perf_counter() - before)
    return best_s["gcm"] < 0.9 * best_s["ctr"]


def counter_through_gcm(key: bytes, offset_bytes: int) -> CipherContext:
    """Return AES-CTR from an offset below ``GCM_MAX_BYTES``, implemented with GCM.

    GCM takes its first counter from the IV by ``J0 = (IV * H + L) * H`` in GF(2**128), where ``H`` is the encrypted
    zero block and ``L`` the length of the IV, 128 bits; data begin at the counter after it. Solved for the IV:
    ``IV = (J0 / H + L) / H``.
    """
    hash_key = Cipher(algorithms.AES(key), modes.ECB()).encryptor().update(bytes(16))  # noqa: S305 - GCM specifies this
    inverse = _inverse(_element(hash_key))
    before_first = (offset_bytes // 16 - 1) % 2**32  # GCM counts in the last 32 bits; that suffices here
    start = _element(bytes(12) + before_first.to_bytes(4, "big"))
    length = _element((128).to_bytes(16, "big"))
    return Cipher(
        algorithms.AES(key), modes.GCM(_block(_product(_product(start, inverse) ^ length, inverse)))
    ).encryptor()


def _counter(key: bytes, offset_bytes: int) -> CipherContext:
    return Cipher(algorithms.AES(key), modes.CTR((offset_bytes // 16).to_bytes(16, "big"))).encryptor()


def _element(block: bytes) -> int:
    """Convert a block to a polynomial. GCM puts the lowest power first, whereas an integer has it last."""
    return int(f"{int.from_bytes(block, 'big'):0128b}"[::-1], 2)


def _block(element: int) -> bytes:
    return int(f"{element:0128b}"[::-1], 2).to_bytes(16, "big")


def _product(left: int, right: int) -> int:
    product = 0
    while right:
        lowest = right & -right
        product ^= left * lowest  # a shift
        right ^= lowest
    while (size := product.bit_length()) > 128:
        product ^= _POLYNOMIAL << (size - 129)
    return product


def _inverse(element: int) -> int:
    """Invert with the extended Euclidean algorithm. The element must not be 0; a hash key is, for 1 in 2**128 keys."""
    left, right, factor, co_factor = element, _POLYNOMIAL, 1, 0
    while left != 1:
        shift = left.bit_length() - right.bit_length()
        if shift < 0:
            left, right, factor, co_factor, shift = right, left, co_factor, factor, -shift
        left ^= right << shift
        factor ^= co_factor << shift
    return factor
