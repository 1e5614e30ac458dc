"""Adds ``--json`` to the commands whose result is text in another format, such as TOML or CSV."""

from __future__ import annotations

import contextlib
import csv
import io
import json
import re
from collections.abc import Callable, Mapping
from typing import Any

import click

from fl import console


def _predictions(text: str) -> dict[str, Any]:
    """Return the rows. Scores become numbers; the columns that were copied from the input stay text."""

    def cell(column: str, value: str) -> str | float:
        with contextlib.suppress(ValueError):
            return float(value) if re.fullmatch(r"probability_.*|value(_\d+)*", column) else value
        return value

    return {"rows": [{key: cell(key, row[key]) for key in row} for row in csv.DictReader(io.StringIO(text))]}


def _tables(text: str) -> dict[str, Any]:
    from fl.config.toml import parse_toml

    return parse_toml(text, "the result")


def _message(text: str) -> dict[str, str]:
    return {"message": text.strip()}


READERS: Mapping[str, Callable[[str], object]] = {
    "server audit export": lambda text: [json.loads(line) for line in text.split("\n") if line],
    "fleet chart": lambda text: {"paths": text.splitlines()},
    "data scale": _tables,
    "model key": _tables,
    "model predict": _predictions,
    "server roster init": lambda text: {"key": text.strip()},
    "run log": lambda text: {"lines": text.splitlines()},
    "site model accept": _message,
    "site model reset-baseline": _message,
    "site model rollback": _message,
    "site policy template": _tables,
}
"""By command, the function that converts its stdout."""


def add_option(command: click.Command, path: str) -> None:
    """Give a command ``--json``, unless it has that option."""
    callback = command.callback
    if callback is None or any("--json" in option.opts for option in command.params):
        return

    def call(*, as_json: bool, **options: Any) -> Any:
        if not as_json:
            return callback(**options)
        written = io.BytesIO()
        with (
            io.TextIOWrapper(written, "utf-8", newline="", write_through=True) as file,
            contextlib.redirect_stdout(file),
        ):
            callback(**options)
            text = written.getvalue().decode()
        is_to_file = str(out := options.get("out") or "-") != "-"
        return console.print_json({"path": str(out)} if is_to_file else READERS[path](text))

    command.callback = call
    command.params.append(click.Option(["--json", "as_json"], is_flag=True, help="Print JSON."))
