"""The encoding of a text file: its byte order mark, else a declared name, else UTF-8. The content never decides."""

from __future__ import annotations

import codecs

from fl.errors import ConfigError

_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # it starts with the mark of UTF-16
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}

_NOT_FOR_FILES = ("idna", "punycode", "raw-unicode-escape", "undefined", "unicode-escape")


def file_encoding(start: bytes, declared: str | None = None) -> str:
    """Return Python's name for the encoding of a file, given at least its first four bytes."""
    marked = next((name for mark, name in _MARKS.items() if start.startswith(mark)), None)
    return marked or codecs.lookup(declared or "utf-8").name


def check_encoding(key: str, name: str | None) -> None:
    """Raise ``ConfigError`` if a setting does not name a text encoding."""
    if name is None:
        return
    try:
        "a".encode(name)
        is_valid = codecs.lookup(name).name not in _NOT_FOR_FILES
    except (LookupError, ValueError):
        is_valid = False
    if not is_valid:
        raise ConfigError(
            f"{key} is {name!r}, which is not a known encoding",
            hint="Windows uses cp1252 for western Europe, cp1250 for central Europe and cp1251 for Cyrillic",
            key=key,
        )
