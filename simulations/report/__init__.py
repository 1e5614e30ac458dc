"""Reports on simulations, for ``fl sim compare``: an HTML page, tables, plots and exports.

``find`` locates the runs in a directory, ``trial`` reads one run, ``variants`` groups runs that differ only in their
seed, and ``comparison`` computes statistics per variant. ``page`` and ``plot`` render a comparison, and ``export``
writes all measurements as a data frame.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl import console
from fl.system.files import write_atomic

if TYPE_CHECKING:
    from simulations.report.comparison import Comparison

__all__ = ["NAME", "compare", "write"]

NAME = "simulation.html"
"""The report's default file name."""


def compare(
    directories: Path | str | Sequence[Path | str],
    *,
    metric: str | None = None,
    target: float | None = None,
    direction: str | None = None,
) -> Comparison:
    """Compare the variants of some runs.

    Args:
        directories: Journals or sweep directories. The runs may still be in progress.
        metric: The metric to compare. Defaults to the runs' ``evaluation.best_by``, and otherwise to a metric on
            held-out data: accuracy, then loss, then the first with a known direction.
        target: Report the cost to reach this value. Defaults to the best value that all runs reached.
        direction: Whether ``"higher"`` or ``"lower"`` values of ``metric`` are better, if the runs do not declare it.

    Raises:
        JournalError: If a directory contains no journal or cannot be read.
        ConfigError: If no run measured the metric, its direction is unknown, or the target is out of its range.
    """
    from simulations.report import comparison
    from simulations.report.find import find

    return comparison.compare(find(directories), metric=metric, target=target, direction=direction)


def write(
    directories: Path | str | Sequence[Path | str],
    *,
    out: Path | str | None = None,
    metric: str | None = None,
    target: float | None = None,
    direction: str | None = None,
) -> Path:
    """Write the report of some runs as one self-contained HTML page.

    Args:
        directories: Journals or sweep directories. The runs may still be in progress.
        out: The output file. Defaults to ``simulation.html`` in the given directory, or in the working directory if
            several are given.
        metric: As for ``compare``.
        target: As for ``compare``.
        direction: As for ``compare``.

    Returns:
        The file's path.

    Raises:
        JournalError, ConfigError: As ``compare`` does.
        StorageError: If the file cannot be written; an existing report is kept.
    """
    from simulations.report.page import render, title_of

    paths = [Path(directories)] if isinstance(directories, Path | str) else list(map(Path, directories))
    path = Path(out or (paths[0] / NAME if len(paths) == 1 else NAME))
    write_atomic(path, render(compare(paths, metric=metric, target=target, direction=direction), title=title_of(paths)))
    return path


def present(journals: Sequence[Path], page: Path, *, title: str, as_json: bool) -> dict[str, Any]:
    """For ``fl run sweep``: write the page of some journals, print their tables, and return their JSON data."""
    from simulations.report import comparison, concerns, tables
    from simulations.report.page import render

    compared = compare(journals)
    write_atomic(page, render(compared, title=title))
    if not as_json:
        tables.print_tables(compared)
    for concern in concerns.concerns(compared):
        if concern.level != "note":
            console.warn(f"{concern.what}: {concern.why}")
    return comparison.as_dict(compared)
