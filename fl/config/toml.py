"""Reads configuration files as editors save them, and parses TOML. ``fl.config.yaml`` parses YAML.

A file is UTF-8, unless it has a byte order mark. Errors give the location and the cause. Input that would
take a parser too long is refused before parsing, by the limits below.
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any, Self

from fl.errors import ConfigError
from fl.system.files.encodings import file_encoding

MAX_BYTES = 4 * 1024 * 1024
"""Maximum file size; a fleet file with 20,000 sites needs half of it."""

MAX_DEPTH = 50
"""Maximum nesting depth of tables, lists and dotted keys."""

MAX_VALUES = 1_000_000
"""Maximum number of values in a YAML file, after expanding aliases."""

MAX_WORD_LENGTH = 1000
"""Maximum length of a number, or of an unquoted word in TOML."""

LOOKALIKES = {
    **dict.fromkeys("“”„‟«»″", '"'),
    **dict.fromkeys("‘’‚‛′", "'"),
    **dict.fromkeys("\u00a0\u2007\u202f", "a space"),
    **dict.fromkeys("\u200b\u200c\u200d\u2060\ufeff", "nothing"),
    **dict.fromkeys("–—−", "-"),
}
"""Characters that word processors, chat tools and web pages substitute for TOML and YAML syntax."""


def read_text(path: Path) -> str:
    """Read a text file in UTF-8 or the encoding of its byte order mark, and normalise its line endings.

    Raises:
        ConfigError: If the file is missing, unreadable, too large, or in another encoding.
    """
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except FileNotFoundError as err:
        raise ConfigError(f"no such file: {path}") from err
    except OSError as err:
        raise ConfigError(f"cannot read {path}: {err.strerror}") from err
    if len(data) > MAX_BYTES:
        raise ConfigError(f"{path} exceeds {MAX_BYTES // 1024 // 1024} MiB, the limit for a configuration file")
    return decode_text(data, path)


def decode_text(data: bytes, path: Path) -> str:
    """Decode the content of a file as ``read_text`` does."""
    encoding = file_encoding(data)
    is_wide = not encoding.startswith("utf-8")
    if data and not data.strip(b"\0"):
        raise ConfigError(
            f"{path} contains only zero bytes, so it was not fully written", hint="write it again", code="zero_bytes"
        )
    if b"\0" in data and not is_wide:
        raise ConfigError(f"{path} is binary, or UTF-16 without a byte order mark", hint="save it as UTF-8")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as err:
        if is_wide:
            raise ConfigError(f"{path} is not valid {encoding.upper()}: {err.reason}", hint="save it as UTF-8") from err
        line = err.object.count(b"\n", 0, err.start) + 1
        raise ConfigError(
            f"cannot read {path}: byte 0x{err.object[err.start]:02x} in line {line} is not UTF-8",
            hint="save it as UTF-8",
            code="not_utf8",
        ) from err
    return text.replace("\r\n", "\n").replace("\r", "\n")


# ---- TOML ----


def read_toml(path: Path) -> dict[str, Any]:
    """Read and parse a TOML file.

    Raises:
        ConfigError: If the file is missing, unreadable, over a limit, or not TOML (with line and column).
    """
    return parse_toml(read_text(path), str(path))


def parse_toml(text: str, what: str) -> dict[str, Any]:
    """Parse TOML text.

    Args:
        text: The document.
        what: Its name in messages: a path, or ``the run file``.

    Raises:
        ConfigError: If it is over a limit, or not TOML (with line and column).
    """
    text = text.removeprefix("\ufeff")
    _check_toml(text, what)
    try:
        return tomllib.loads(text)
    except ValueError as err:  # a TOMLDecodeError is one
        raise ConfigError(f"{what} is not TOML: {err}", hint=lookalike(text, str(err)), code="not_toml") from err


_TOML = re.compile(
    r'''"""(?:[^"\\]++|\\.|"(?!""))*+""" | \'\'\'(?:[^']++|'(?!\'\'))*+\'\'\'
      | "(?:[^"\\\n]++|\\.)*+" | '[^'\n]*+' | \#[^\n]*+
      | (?P<word>[\w+-]++) | (?P<sign>[\[\]{}=,.\n])''',
    re.VERBOSE | re.DOTALL,
)


def _check_toml(text: str, what: str) -> None:
    """Refuse input that would make the recursive parser slow or overflow its stack."""
    if len(text) > MAX_BYTES:
        raise ConfigError(f"{what} exceeds {MAX_BYTES // 1024 // 1024} MiB, the limit for a configuration file")
    depth = dots = 0
    for found in _TOML.finditer(text):
        sign = found["sign"]
        if found["word"] and found.end() - found.start() > MAX_WORD_LENGTH:
            length = found.end() - found.start()
            raise ConfigError(f"{what}, line {_line(text, found.start())}: an unquoted word of {length} characters")
        if sign is None:
            continue
        dots = dots + 1 if sign == "." else 0
        depth += (sign in "[{") - (sign in "]}")
        if max(depth, dots + 1) > MAX_DEPTH:
            where = f"{what}, line {_line(text, found.start())}"
            raise ConfigError(f"{where}: more than {MAX_DEPTH} nested tables or lists")


def _line(text: str, place: int) -> int:
    return text.count("\n", 0, place) + 1


def lookalike(text: str, complaint: str) -> str | None:
    """Return a hint if the line in a parser's error contains a look-alike character.

    Invisible characters on the previous line count too, because YAML reports a missing colon one line later.
    """
    lines = text.rstrip().split("\n")
    place = re.search(r"line (\d+)", complaint)
    last = min(int(place[1]), len(lines)) if place else len(lines)
    if lines[last - 1].lstrip().startswith("```"):
        return "remove the lines that begin with ```: they are not part of the file"
    before = [letter for letter in "".join(lines[last - 2 : last - 1]) if not letter.isprintable()]
    for letter in (*lines[last - 1], *before):
        if letter in LOOKALIKES:
            return f"{printable(letter)} is a look-alike character: replace it with {LOOKALIKES[letter]}"
    return None


def printable(letter: str) -> str:
    """Return a printable form of a character."""
    return letter if letter.isprintable() and not letter.isspace() else f"the invisible U+{ord(letter):04X}"


class Retyped:
    """An unquoted YAML value that was converted implicitly; it behaves as the number and keeps its source text."""

    typed: str
    """The text in the file."""

    number: bool | int | float
    """The parsed value."""

    @classmethod
    def of(cls, typed: str, number: bool | int | float) -> Self:
        """Wrap a parsed value together with its source text."""
        found = cls(number)  # type: ignore[call-arg]
        found.typed, found.number = typed, number
        return found

    @property
    def plain(self) -> str:
        """The canonical spelling of the parsed value."""
        return str(self.number).lower()


class RetypedInt(Retyped, int):
    """An integer such as ``007``."""


class RetypedFloat(Retyped, float):
    """A number such as ``1.10``."""


class RetypedBool(Retyped, int):
    """``yes``, ``no``, ``on`` or ``off``, as 1 or 0."""
