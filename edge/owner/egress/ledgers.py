"""Follows the privacy ledgers, so that the egress log is a witness of how far each has advanced.

A position is a JSON object: the number of ``lines`` and ``charges``, the ``bytes`` and ``check`` of the last line, and
the budget's total ``epsilon`` if a reply has stated it. Only the lines after a known position are read.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.owner.egress.log import ends_with
from fl.privacy.ledger import ledger_paths
from fl.system.files.hash_chain import decode_line

Position = Mapping[str, Any]
_START: Position = {"lines": 0, "charges": 0, "bytes": 0, "check": ""}


def behind(directory: Path, known: Mapping[str, Position]) -> list[str]:
    """Return the budgets whose ledger no longer contains its known position."""
    paths = ledger_paths(directory) if known else {}
    return [budget for budget, position in known.items() if not _contains(paths.get(budget), position)]


def advance(directory: Path, known: Mapping[str, Position]) -> dict[str, Position]:
    """Return the current positions. A ledger that is behind keeps its known position, as evidence."""
    found = dict(known)
    for budget, path in ledger_paths(directory).items():
        position = known.get(budget, _START)
        if path.exists() and _contains(path, position) and (moved := _read_from(path, position))["lines"]:
            found[budget] = moved
    return found


def current(directory: Path, known: Mapping[str, Position]) -> dict[str, Position]:
    """Return the current positions, also of the ledgers that are behind."""
    lost = behind(directory, known)
    return advance(directory, {budget: position for budget, position in known.items() if budget not in lost})


def count_charges(positions: Mapping[str, Position]) -> int:
    """Return the number of charges in all ledgers."""
    return sum(int(position["charges"]) for position in positions.values())


def _contains(path: Path | None, position: Position) -> bool:
    if path is None or not path.exists():
        return False
    with path.open("rb") as file:
        return not position["bytes"] or ends_with(file, position["bytes"], position["check"])


def _read_from(path: Path, position: Position) -> Position:
    found = dict(position)
    with path.open("rb") as file:
        file.seek(found["bytes"])
        for line in file:
            fields = decode_line(line[:-1], found["lines"], found["check"]) if line.endswith(b"\n") else None
            if fields is None:  # the ledger drops an incomplete last line, and reports any other damage itself
                break
            found["lines"] += 1
            found["charges"] += "rho" in fields
            found["bytes"] += len(line)
            found["check"] = fields["check"]
    return found
