"""The benchmarks' command line and output: one row per measurement, with its baseline, limit and target."""

from __future__ import annotations

import argparse
import dataclasses
import json
import re
import statistics
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from fl import __version__
from fl.system.machine.portable import cpu_count
from tests.support.peers import MissingPeerError


@dataclasses.dataclass(frozen=True)
class Row:
    """One measurement.

    ``baseline`` is the same work done by other software and ``limit`` the machine's bound, both measured in the same
    run. ``target`` is a description, and ``met`` is whether ``value`` meets it. A headline row may have a
    ``comparison``, with the cells of the performance page: fedfleet, the baseline and their ratio.
    """

    row: str
    value: float
    unit: str
    baseline: str
    limit: str
    target: str
    met: bool
    comparison: Sequence[str] = ()


class Sample(list[float]):
    """Repeated measurements, printed as their median and quartiles."""

    @property
    def median(self) -> float:
        """The median."""
        return float(statistics.median(self))

    def __str__(self) -> str:
        lower, _, upper = statistics.quantiles(self, method="inclusive") if len(self) > 1 else 3 * self
        return f"{self.median:.3g} ({lower:.3g} to {upper:.3g})"


def describe_machine() -> str:
    """Return the release and the processor, which belong to every published figure."""
    info = Path("/proc/cpuinfo").read_text()
    name = re.search(r"model name\s*: (.*)", info)
    sha = "with" if re.search(r"\bsha(_ni|2)\b", info) else "without"
    return (
        f"fedfleet {__version__}; {cpu_count()} cores of {name[1] if name else 'a processor'}, {sha} SHA instructions"
    )


Measurement = Callable[[bool], Iterable[Row]]


def main(description: str, measurements: Iterable[Measurement], *, parts: Iterable[Measurement] = ()) -> None:
    """Run the measurements named on the command line and print their rows. Without names, run all but the ``parts``."""
    by_name = {measure.__name__: measure for measure in measurements}
    by_default = list(by_name)
    by_name |= {measure.__name__: measure for measure in parts}
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"which of: {', '.join(by_name)}")
    parser.add_argument("--quick", action="store_true", help="use smaller sizes; do not quote the results")
    parser.add_argument("--json", action="store_true", help="print a list of objects")
    options = parser.parse_args()
    unknown = set(options.names) - set(by_name)
    if unknown:
        parser.error(f"unknown: {', '.join(sorted(unknown))}")
    print(describe_machine(), file=sys.stderr)
    rows: list[Row] = []
    for name in options.names or by_default:
        print(f"measuring {name} ...", file=sys.stderr, flush=True)
        try:
            rows.extend(by_name[name](options.quick))
        except MissingPeerError as err:
            parser.exit(1, f"{name}: {err}\n")
    if options.json:
        print(json.dumps([dataclasses.asdict(row) for row in rows], indent=2))
    else:
        print_table(rows)


def print_table(rows: list[Row]) -> None:
    """Print the rows as a Markdown table."""
    columns = [field.name for field in dataclasses.fields(Row) if field.name != "comparison"]
    cells = [columns, *([_cell(getattr(row, column)) for column in columns] for row in rows)]
    widths = [max(len(line[i]) for line in cells) for i in range(len(columns))]
    lines = [
        "| " + " | ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)) + " |" for line in cells
    ]
    print(lines[0], "| " + " | ".join("-" * width for width in widths) + " |", *lines[1:], sep="\n")


def _cell(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "NO"
    return f"{value:.3g}" if isinstance(value, float) else str(value)
