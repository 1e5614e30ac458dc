"""Presents runs, from their journals alone, to the commands, the dashboard and the simulation reports.

Start at ``facts``, the data model, which ``facts.gather`` fills from a journal. ``render`` makes HTML and images of it,
and ``export`` writes the files. ``summary`` is the shorter account that the centre stores with a run.
"""

from __future__ import annotations

from pathlib import Path

from fl.system.files import write_atomic

__all__ = ["write"]


def write(directory: Path, *, out: Path | None = None) -> Path:
    """Write the report of a journal as a self-contained HTML page.

    Args:
        directory: The journal's directory. The run may still be writing to it.
        out: The output file. Defaults to ``report.html`` in the journal's directory.

    Returns:
        The file's path.

    Raises:
        JournalError: If the directory is not a journal, or the journal is corrupt.
        StorageError: If the file cannot be written. An existing report is left unchanged.
    """
    from fl.report.facts.gather import gather
    from fl.report.render.page import render

    path = directory / "report.html" if out is None else out
    write_atomic(path, render(gather(directory)))
    return path
