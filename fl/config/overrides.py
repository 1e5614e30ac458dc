"""Parses overrides of a Flower app's run config, in the syntax of ``flwr run --run-config``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from fl.config.toml import parse_toml, read_toml
from fl.errors import ConfigError

PAIR = re.compile(r"""[A-Za-z0-9_.-]+=(?:'[^']*'|"[^"]*"|[^\s'"]\S*)""")
PAIRS = re.compile(rf"\s*{PAIR.pattern}(?:\s+{PAIR.pattern})*\s*")
KEY = re.compile(r"[A-Za-z0-9_.-]+=.")


def parse_overrides(options: Sequence[str]) -> dict[str, bool | int | float | str]:
    """Parse run config values from the command line.

    Args:
        options: Either one TOML file, or strings of space-separated ``key=value`` pairs, as for ``flwr run -c``. A
            value is parsed as TOML (``5``, ``0.1``, ``true``, ``"text"``), or else taken as a literal string.

    Raises:
        ConfigError: If an option cannot be parsed.

    Example:
        >>> parse_overrides(["rounds=5 name='two words'", "title=two words", "path=./here"])
        {'rounds': 5, 'name': 'two words', 'title': 'two words', 'path': './here'}
    """
    values: dict[str, bool | int | float | str] = {}
    if any(_is_file(option) for option in options):
        if len(options) > 1:
            raise ConfigError("a TOML file cannot be combined with other values", hint="put all values in the file")
        found = flattened(read_toml(Path(options[0]).expanduser()))
        for key, value in found.items():
            if not isinstance(value, bool | int | float | str):
                raise ConfigError(f"{options[0]}: {key} must be a number, a string, true or false")
            values[key] = value
        return values
    for option in options:
        for word in [found[0] for found in PAIR.finditer(option)] if PAIRS.fullmatch(option) else [option]:
            if not KEY.match(word):
                raise ConfigError(f"cannot read {word!r} as key=value", hint="-c rounds=5")
            key, _, value = word.partition("=")
            values[key] = _value(value)
    return values


def _is_file(option: str) -> bool:
    return option.endswith(".toml") and not KEY.match(option)


def _value(text: str) -> bool | int | float | str:
    try:
        value = parse_toml(f"value = {text}", text)["value"]
    except ConfigError:
        return text.removeprefix("'").removesuffix("'") if text.startswith("'") else text
    return value if isinstance(value, (bool, int, float, str)) else text


def flattened(table: Mapping[str, object], prefix: str = "") -> dict[str, object]:
    """Flatten nested tables into dotted keys, as Flower does.

    Example:
        >>> flattened({"rounds": 3, "optimizer": {"rate": 0.1}})
        {'rounds': 3, 'optimizer.rate': 0.1}
    """
    flat: dict[str, object] = {}
    for key, value in table.items():
        flat |= flattened(value, f"{prefix}{key}.") if isinstance(value, Mapping) else {f"{prefix}{key}": value}
    return flat
