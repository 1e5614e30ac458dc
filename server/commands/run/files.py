"""Implements ``fl run files`` and ``fl run download``."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from fl import console
from fl.commands.output import print_result, print_rows
from fl.config.names import printable
from fl.errors import InputError, UnreachableError
from fl.report.formatting import plural
from fl.system.files import open_atomic
from fl.system.files.file_errors import writing
from server.commands.run.run_tables import format_time
from server.scheduler.states import FINISHED
from server.views.run.app_files import RunFile, is_safe

if TYPE_CHECKING:
    from server.client import Client


def list_files(client: Client, name: str, *, as_json: bool) -> None:
    """Print a run's files."""
    files = client.run_files(name)
    rows = (
        (printable(file.path), file.skipped or console.human_bytes(file.size_bytes), format_time(file.modified_s))
        for file in files
    )
    facts = [dataclasses.asdict(file) for file in files]
    print_rows(facts, ["file", "size", "modified"], rows, as_json=as_json, empty=f"run {name} has no files")


def download(client: Client, name: str, paths: Sequence[str], out: Path | None, *, force: bool, as_json: bool) -> None:
    """Download some or all files of a run. Every destination is checked first, because the app chose the names."""
    run = client.run(name).row
    selected, out = _select(client.run_files(run.name), paths, run.name), out or Path(Path(run.name).name)
    files = [file.path for file in selected if not file.skipped]
    for path in files:
        if not is_safe(path) or not (out / path).parent.resolve().is_relative_to(out.resolve()):
            raise InputError(f"{printable(path)} would be written outside {out}", hint="use a new directory for --out")
        if os.path.lexists(out / path) and not force:
            raise InputError(f"{out / path} already exists", hint="--overwrite replaces it")
    skipped = {file.path: file.skipped for file in selected if file.skipped}
    for path, reason in skipped.items():
        console.warn(printable(f"skipped {path}: {reason}"))
    if run.state not in FINISHED:
        console.warn(f"run {run.name} is {run.state}, so its files may be incomplete")
    for path in files:
        with writing(out / path):
            (out / path).parent.mkdir(parents=True, exist_ok=True)
        try:
            with open_atomic(out / path) as target:
                target.writelines(client.download_run_file(run.name, path))
        except UnreachableError as err:
            hint = "repeat with --overwrite; a download also ends if the app changes the file"
            raise UnreachableError(f"cannot download {path}: {err.message}", hint=hint) from err
    facts = {"run": run.name, "path": str(out), "files": files, "skipped": skipped}
    print_result(facts, f"downloaded {plural(len(files), 'file')} to {out}", as_json=as_json)


def _select(files: Sequence[RunFile], paths: Sequence[str], run: str) -> list[RunFile]:
    selected: list[RunFile] = []
    for path in paths or ["."]:
        found = [file for file in files if PurePosixPath(file.path).is_relative_to(path)]
        if all(file.skipped for file in found):
            what = f"file {printable(path)}" if paths else "files"
            hint = f"fl run files {run} lists its files; --out sets the destination"
            if not files:
                hint = "its ServerApp wrote none; fl model export writes the run's model"
            raise InputError(f"run {run} has no {what} to download", hint=hint)
        selected += found
    return list(dict.fromkeys(selected))
