"""Checks that a text table is valid in its encoding, and decodes it.

Where records are hidden, no record may cause a refusal. Invalid bytes then become ``UNDECODABLE``, and the readers
treat a cell that contains it as missing.
"""

from __future__ import annotations

import codecs
import dataclasses
import functools
import io
import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from fl.data import data_warnings
from fl.errors import FaultError
from fl.system.files.encodings import file_encoding

UNDECODABLE = "\ufffd\uffff\ufffd"
"""A single U+FFFD would not do, because valid files contain it. U+FFFF is a noncharacter."""

HINT = 'save it as "CSV UTF-8", or set encoding for the dataset (task.encoding) or the command (--encoding)'
CODE = "undecodable"

_CHUNK_BYTES = 1 << 18
_MARK_ERRORS = "fedfleet.mark"

_MANY_LETTERS = 8
"""A text in another encoding can be valid UTF-8 by chance, but not with so many different letters outside ASCII."""
_ACCENT_IN_WORD = re.compile("[a-z][\u00c0-\u017f]|[\u00c0-\u017f][a-z]")
"""An 8-bit encoding would read ``Köln`` as ``KÃ¶ln``, which nobody writes."""


def _mark(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return UNDECODABLE, error.end


codecs.register_error(_MARK_ERRORS, _mark)


@dataclasses.dataclass(frozen=True)
class Decoding:
    """How a file's bytes become text."""

    encoding: str
    has_quotes: bool
    """False only for valid UTF-8 without a quotation mark, which can be cut at any line feed."""
    is_valid: bool = True

    @property
    def is_utf8(self) -> bool:
        """Whether the bytes need no conversion."""
        return self.is_valid and self.encoding.startswith("utf-8")

    def decode(self, content: bytes, *, is_whole: bool = True) -> str:
        """Decode a file's content, or its start."""
        return codecs.getincrementaldecoder(self.encoding)(_MARK_ERRORS).decode(content, is_whole)

    def open(self, file: IO[bytes], newline: str | None = "") -> io.TextIOWrapper:
        """Wrap a binary file."""
        return io.TextIOWrapper(file, self.encoding, _MARK_ERRORS, newline)


def scan(path: Path, file: IO[bytes], declared: str | None, *, is_lenient: bool = False) -> Decoding:
    """Read a whole file, and return how to decode it.

    Args:
        path: The file's name in messages.
        file: Its bytes, from the start.
        declared: Its encoding, unless it has a byte order mark.
        is_lenient: Accept invalid bytes, as where records are hidden, and only tell the site's owner.

    Raises:
        FaultError: If the file is not valid in its encoding, or is UTF-8 although another is declared.
    """
    first = file.read(_CHUNK_BYTES)
    encoding = file_encoding(first, declared)
    _check_width(path, first, encoding)
    chunks = itertools.chain([first], iter(functools.partial(file.read, _CHUNK_BYTES), b""), [b""])
    is_utf8 = encoding.startswith("utf-8")
    if not is_utf8:
        with data_warnings.hiding_records(is_hidden=is_lenient or data_warnings.hides_records()):
            _check_declaration(path, first)
    decoder = codecs.getincrementaldecoder("utf-8" if is_utf8 else encoding)()
    has_quotes = not is_utf8
    try:
        for chunk in chunks:
            has_quotes = has_quotes or b'"' in chunk
            if not (is_utf8 and chunk.isascii()) or decoder.getstate()[0]:
                decoder.decode(chunk, not chunk)
    except UnicodeDecodeError:
        decoding = Decoding(encoding, has_quotes=True, is_valid=False)
        file.seek(0)
        name = "UTF-8" if is_utf8 else encoding
        message = f"{path} is not {name} in line {_first_invalid_line(file, decoding)}"
        if not (is_lenient or data_warnings.hides_records()):
            raise undecodable_error(message) from None
        data_warnings.log_once(f"{message}; under differential privacy, such cells are read as missing; {HINT}")
        return decoding
    return Decoding(encoding, has_quotes)


def undecodable_error(message: str) -> FaultError:
    """Return the error for a file that is not valid in its encoding."""
    public = f"a text file is neither UTF-8 nor in a declared encoding; {HINT}"
    return FaultError(message, hint=HINT, public=public, key="task.encoding", code=CODE)


def _check_width(path: Path, start: bytes, encoding: str) -> None:
    """Refuse UTF-16 whose byte order is unknown. Its Latin letters would pass as UTF-8 with zeros between them."""
    has_zeros = b"\0" in start[:4] and bool(start[:4].strip(b"\0"))
    is_wide = encoding.startswith(("utf-16", "utf-32"))
    lacks_order = encoding in ("utf-16", "utf-32") and file_encoding(start) != encoding
    if lacks_order or (has_zeros and not is_wide):
        raise undecodable_error(f"{path} is binary, or UTF-16 without a byte order mark, such as utf-16-le")


def _first_invalid_line(file: IO[bytes], decoding: Decoding) -> int:
    text = decoding.open(file, newline=None)
    numbers: Iterator[int] = (number for number, line in enumerate(text, 1) if UNDECODABLE in line)
    number = next(numbers, 1)
    text.detach()  # the caller closes the file
    return number


def _check_declaration(path: Path, start: bytes) -> None:
    """Refuse or report a file with another declared encoding if its start is valid UTF-8, and not only ASCII."""
    text = "" if start.isascii() else Decoding("utf-8", True).decode(start, is_whole=False)
    if text.isascii() or UNDECODABLE in text:
        return
    fix = 'set task.encoding = "utf-8" in the site\'s site.toml or for its dataset, or save it as "CSV UTF-8"'
    num_letters = sum(not letter.isascii() for letter in set(text))
    if num_letters >= _MANY_LETTERS or _ACCENT_IN_WORD.search(text):
        what = "is UTF-8, but another encoding is declared"
        data_warnings.refuse(f"{path} {what}", public=f"a text file {what}", hint=fix, key="task.encoding")
    else:
        what = f"seems to be UTF-8, but another encoding is declared; if so, {fix}"
        data_warnings.warn(f"{path} {what}", public=f"a text file {what}")
