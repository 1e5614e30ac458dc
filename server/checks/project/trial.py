"""Imports a task's bundle in an empty directory and a new process, as a site will.

Importing torch is most of a trial, so the process is a fork of ``fl up``'s fork server where there is one. No result is
remembered, because the code can depend on files that native libraries open unobserved.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import fl
from fl.projects import plugins
from fl.projects.manifest import SOURCE_DIRECTORY
from fl.system.processes import fork_server
from fl.system.text import one_line
from server.checks.project import trial_process
from server.checks.project.findings import Finding, Source

TIMEOUT_S = 300.0


def findings(source: Source, fork_socket: Path | None = None) -> Iterator[Finding]:
    """Yield what the import lacks. ``fork_socket`` is that of a fork server that has imported torch."""
    try:
        status, result = _run(source, fork_socket)
        if result is None and fork_socket:  # the fork has declined, or may have ended because it is one
            status, result = _run(source, None)
    except subprocess.TimeoutExpired:
        cause = f"the task was not checked, because importing it took more than {TIMEOUT_S:g} s"
        yield Finding(frozenset(), cause, "move slow work into its methods", is_certain=False)
        return
    if result is None:
        cause = f"importing the task ended Python with status {status}"
        yield Finding(frozenset(), cause, 'put what a script runs under if __name__ == "__main__"')
        return
    for path in result["missing"]:
        cause = f"the task reads {path}, which is not sent"
        yield Finding(frozenset({path}), cause, source.how_to_send(path))
    for path in result["outside"]:
        cause = f"the task reads {source.directory / path}, a path of this computer"
        yield Finding(frozenset({path}), cause, "list it in code.files, and open it relative to Path(__file__).parent")
    for path in result["sought"]:
        cause = f"the task looks for {path}, which is not sent"
        fix = f"if the sites need it and it holds no records, {source.how_to_send(path)}"
        if (source.directory / path).is_dir():
            cause = f"the task looks in {path}/, which has files that are not sent"
            fix = "list those that the sites need in code.files"
        yield Finding(frozenset({path}), cause, fix, is_certain=False)
    if unchecked := result["unchecked"]:
        location = unchecked["location"] or "its start"
        cause = f"the model was not checked beyond {location}: {one_line(unchecked['text'], 500)}"
        yield Finding(frozenset(), cause, "correct it, unless it works at the sites", is_certain=False)
    if result["error"]:
        yield from _of_error(result["error"], source)


def library_path(directory: Path) -> list[str]:
    """Return the import path without a project's directory, whose unsent modules a site would lack."""
    hidden = {directory, directory / SOURCE_DIRECTORY, Path.cwd()} - {Path(fl.__file__).resolve().parents[1]}
    entries = [Path(entry).resolve() for entry in sys.path]
    return [str(entry) for entry in entries if entry not in hidden]


def _run(source: Source, fork_socket: Path | None) -> tuple[int, dict[str, Any] | None]:
    """Return the exit status of the trial's process, and its result if it has written one."""
    command = [sys.executable, "-P", trial_process.__file__]
    variables = dict(os.environ)
    if fork_socket:
        variables[fork_server.SOCKET_ENV_VAR] = str(fork_socket.absolute())
        command = fork_server.forked_command(command, variables)
    directory = source.directory.resolve()
    with tempfile.TemporaryDirectory(prefix="fl-check-", ignore_cleanup_errors=True) as temporary:
        bundle = Path(temporary, "bundle")
        result_file = Path(temporary, "result.json")
        plugins.write_files(source.files, bundle)
        order = {
            "path": library_path(directory),
            "directory": str(directory),
            "task": dict(source.task),
            "builds_model": source.manifest is not None and "base" not in source.task,  # a base is sent separately
            "result": str(result_file),
            "fork_needs": trial_process.installation() if fork_socket else None,
        }
        status = subprocess.run(
            command,
            input=json.dumps(order, default=str).encode(),
            cwd=bundle,
            env=variables,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=TIMEOUT_S,
            check=False,
        ).returncode
        return status, json.loads(result_file.read_bytes()) if result_file.exists() else None


def _of_error(error: Mapping[str, str], source: Source) -> Iterator[Finding]:
    module = error["module"]
    location = error["location"] or "the task"
    if unsent := source.unsent_files(module):
        cause = f"{location} imports {unsent[-1]}, which is not sent"
        yield Finding(frozenset(unsent), cause, source.add_to("files", unsent[-1:]))
    elif module and "." not in module and (source.libraries.provide(module) or source.libraries.absent):
        if source.manifest:
            cause = f"the task was not checked beyond {location}, because this computer lacks {module}"
            yield Finding(frozenset({module}), cause, "install the task's requirements here", is_certain=False)
    else:
        place = f" at {error['location']}" if error["location"] else ""
        cause = f"the task cannot be created from the files that are sent{place}: {one_line(error['text'], 500)}"
        fix = error["hint"] or "correct it, or add what it needs to code.files or code.requirements"
        yield Finding(frozenset({module} if module else ()), cause, fix)
