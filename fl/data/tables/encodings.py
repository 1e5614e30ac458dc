"""Detects the encoding of a text table from its byte order mark or its content, for ``csv_format``."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Sequence
from typing import IO

BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}

LEGACY = ("cp1252", "mac_roman", "cp850", "cp1250", "cp1251")
"""Encodings that spreadsheets used before UTF-8: Windows, Macintosh, DOS, and eastern European Windows."""

_WESTERN = re.compile("[\\x00-\\x7f\u00c0-\u00ff\u00a0°µ²³§€‚„“”‘’–—…·×±½¼Œœ«»]*")
"""The characters of western European text. Decoding with the wrong encoding usually produces others."""

_CHUNK = 1 << 18


def encoding_of(file: IO[bytes], words: Sequence[str]) -> tuple[str, bool]:
    """Return the encoding of a file, and whether it contains a quotation mark.

    Args:
        file: Positioned at its start.
        words: Words that may occur in the file. If the bytes are ambiguous, an encoding that yields one of them wins.
    """
    chunk = file.read(_CHUNK)
    marked = next((name for mark, name in BYTE_ORDER_MARKS.items() if chunk.startswith(mark)), None)
    if marked == "utf-16":
        return marked, True
    zeros, even = chunk[:1000].count(0), chunk[:1000:2].count(0)
    if zeros > len(chunk[:1000]) / 4:  # in UTF-16, every second byte of Latin text is zero
        return ("utf-16-be" if even > zeros / 2 else "utf-16-le"), True
    decoder = codecs.getincrementaldecoder("utf-8")()
    is_utf8, has_quotes, non_ascii = True, False, bytearray()
    while chunk:
        has_quotes = has_quotes or b'"' in chunk
        if not chunk.isascii() or decoder.getstate()[0]:
            try:
                decoder.decode(chunk)
            except UnicodeDecodeError:
                is_utf8 = False
            if len(non_ascii) < 1 << 16:
                non_ascii += b"\n".join(line for line in chunk.splitlines() if not line.isascii())[: 1 << 16]
        if not is_utf8 and len(non_ascii) >= 1 << 16 and has_quotes:
            break
        chunk = file.read(_CHUNK)
    if is_utf8 and not decoder.getstate()[0]:
        return marked or "utf-8", has_quotes
    return _legacy(bytes(non_ascii), words), has_quotes


def _legacy(sample: bytes, words: Iterable[str]) -> str:
    decoded = {name: sample.decode(name, errors="replace") for name in LEGACY}
    distinctive = [word for word in words if not word.isascii()]
    for name, text in decoded.items():
        if any(word in text for word in distinctive):
            return name
    if _WESTERN.fullmatch(decoded["cp1252"]):
        return "cp1252"
    import charset_normalizer

    guess = charset_normalizer.from_bytes(sample).best()
    return guess.encoding if guess else "cp1252"
