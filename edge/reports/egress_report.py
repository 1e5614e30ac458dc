"""Writes ``fl site report``: one HTML page on what left the site, for a data protection officer."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from edge.home import Home
from edge.owner.egress.export import Selection
from edge.owner.egress.reader import Finding, Progress
from edge.reports import egress_page
from fl.errors import ConfigError
from fl.system.files import write_atomic


def write(
    home: Home,
    out: Path,
    period: Selection,
    progress: Progress | None = None,
    *,
    states: Mapping[str, str] | None = None,
) -> list[Finding]:
    """Write the report on a period, and return the log's open findings. The whole log is verified.

    Raises:
        ConfigError: If ``out`` is not a file in an existing directory, or is one of the log's files.
        StorageError: If the log cannot be read, or the page cannot be written.
    """
    if out.is_dir() or not out.parent.is_dir() or out.resolve().parent == home.egress.resolve():
        raise ConfigError(
            f"--out is {out}, must be a file in an existing directory other than {home.egress}",
            hint="--out site-report.html",
        )
    report = egress_page.render(home, period, progress, states=states)
    write_atomic(out, report.html.encode(errors="replace"), mode=0o600)
    return report.open_findings
