"""Tells a submitter what is sent, and what the sites would lack."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from fl import console
from fl.config.names import printable
from fl.errors import ConfigError
from fl.projects import manifest
from fl.system.text import counted
from server.checks.project import trial
from server.checks.project.findings import Finding, Source


def check(
    task: Mapping[str, object],
    files: Mapping[str, bytes],
    directory: Path,
    *,
    may_import: bool = True,
    fork_socket: Path | None = None,
) -> None:
    """Check a custom task's files. Without ``[code]``, every fault is only a warning.

    Args:
        task: The ``[task]`` table.
        files: The files to send.
        directory: Where they were read.
        may_import: Whether to run the code, and not only to read it.
        fork_socket: The socket of a fork server that can run the code sooner than a new interpreter.

    Raises:
        ConfigError: If a project cannot work at the sites. The message names every fault.
    """
    source = Source(task, files, directory)
    found = source.findings()
    if may_import and not source.is_script:  # importing a script would run it
        found += trial.findings(source, fork_socket)
    faults = []
    for finding in _distinct(found):
        if finding.is_certain and source.manifest:
            faults.append(finding)
        else:
            console.warn(printable(f"{finding.cause}: {finding.fix}"))
    if faults:
        causes = "; ".join(fault.cause for fault in faults)
        fixes = "; ".join(fault.fix for fault in faults)
        raise ConfigError(printable(causes), hint=printable(fixes))
    if manifest.of_directory(directory):
        console.say(f"note: {directory / manifest.FILE} decides what is sent; delete it to apply [code] again")


def list_contents(files: Mapping[str, bytes]) -> None:
    """Print every file and requirement of a project."""
    described = manifest.of_files(files)
    if described is None:
        return
    paths = sorted(files.keys() - {manifest.FILE})
    size_bytes = sum(len(files[path]) for path in paths)
    console.say(f"code for the sites, {counted(len(paths), 'file')} of {size_bytes:,} bytes: {', '.join(paths)}")
    if described.requirements:
        console.say(printable(f"requirements: {', '.join(described.requirements)}"))


def _distinct(found: list[Finding]) -> list[Finding]:
    """Keep one finding about each subject, and prefer a certain one."""
    kept = []
    seen: set[str] = set()
    for finding in sorted(found, key=lambda it: not it.is_certain):
        if not finding.subjects or not finding.subjects <= seen:
            kept.append(finding)
            seen |= finding.subjects
    return kept
