"""Reads the pipeline files of a directory for ``fl pipeline apply``, and finds their Git source and revision."""

from __future__ import annotations

import dataclasses
import functools
import json
import os
import re
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from fl.config import located, names
from fl.config.spelling import british
from fl.config.toml import read_toml
from fl.errors import ConfigError, InputError, TaskError
from fl.projects import plugins, uploads
from fl.projects.section import CodeSection
from fl.runfile import RunConfig, defaults, options, raw_tables, written
from fl.system.files.file_errors import reading
from fl.tasks import registry
from fl.tasks.registry.naming import check_source
from fl.tasks.weights.sent_base.local import with_source
from server.checks.project import report
from server.settings.gate import Gate
from server.settings.pipeline import MAX_SOURCE, PipelineConfig, to_json

GIT_TIMEOUT_S = 30.0
_GATE_KEYS = {field.name for field in dataclasses.fields(Gate)}
_RUN_KEYS = {field.name for field in dataclasses.fields(RunConfig)}
_PIPELINE_ONLY_KEYS = {field.name for field in dataclasses.fields(PipelineConfig)} - _RUN_KEYS


@dataclasses.dataclass(slots=True)
class PipelineFiles:
    """The result of reading a directory."""

    definitions: dict[str, dict[str, Any]] = dataclasses.field(default_factory=dict)
    """The valid pipelines by name, with their run and gate files inline."""
    files: dict[str, str] = dataclasses.field(default_factory=dict)
    """The file of each of them."""
    referenced: list[Path] = dataclasses.field(default_factory=list)
    """The run files, gate files and modules that pipelines name."""
    unused: list[Path] = dataclasses.field(default_factory=list)
    """The directory's run and gate files that no pipeline names."""
    problems: list[ConfigError] = dataclasses.field(default_factory=list)


def read(path: Path) -> PipelineFiles:
    """Read a pipeline file, or those directly in a directory, and collect the errors of all of them.

    Hidden entries are ignored and symbolic links are not resolved, so that a mounted ConfigMap, whose files are links
    into ``..data``, reads like any other directory.

    Raises:
        ConfigError: If the path does not exist, or the directory cannot be listed.
    """
    found, others = PipelineFiles(), []
    for file in _candidates(path):
        try:
            tables = _read_file(file)
            if file != path and _is_run_or_gate(tables):
                others.append(file)
                continue
            with located(str(file)):
                name = names.PIPELINE.check(file.stem)
                if name in found.files:
                    raise ConfigError(f"{found.files[name]} already defines the pipeline {name}")
                found.definitions[name] = _inlined(tables, file.parent, found.referenced)
            found.files[name] = str(file)
        except ConfigError as err:
            found.problems.append(err)
    used = {os.path.realpath(file) for file in found.referenced}
    found.unused = [file for file in others if os.path.realpath(file) not in used]
    return found


def origin(directory: Path, files: Iterable[Path]) -> tuple[str, str]:
    """Return a directory's default source, and its Git revision, which ends in ``-dirty`` if ``files`` differ from it.

    The source is the same in all clones of a repository: its remote without scheme and credentials, and the directory's
    path in it. Without a remote it is the absolute path, and outside a repository the revision is empty.
    """
    commit, source = _git(directory, "rev-parse", "--verify", "HEAD") or "", os.path.abspath(directory)
    if commit and (remote := _git(directory, "config", "--get", "remote.origin.url")):
        location = re.sub(r"^(\w+://)?([^/]*@)?", "", remote).partition("?")[0].rstrip("/").removesuffix(".git")
        inside = (_git(directory, "rev-parse", "--show-prefix") or "").rstrip("/")
        source = f"{location if '://' in remote else location.replace(':', '/', 1)}//{inside}".removesuffix("//")
    paths = [os.path.realpath(file) for file in files]
    status = ("--literal-pathspecs", "status", "--porcelain", "--ignored", "--", *paths)
    is_dirty = bool(commit and paths) and _git(directory, *status) != ""
    return names.printable(source)[-MAX_SOURCE:], f"{commit}-dirty" if is_dirty else commit


def _candidates(path: Path) -> list[Path]:
    try:
        entries = sorted(path.iterdir())
    except NotADirectoryError:
        return [path]
    except FileNotFoundError:
        raise ConfigError(f"no such file or directory: {path}") from None
    except OSError as err:
        raise ConfigError(f"cannot read {path}: {err.strerror}") from err
    return [entry for entry in entries if entry.suffix.lower() == ".toml" and not entry.name.startswith(".")]


def _read_file(path: Path) -> dict[str, Any]:
    if "\0" in str(path) or (os.path.exists(path) and not os.path.isfile(path)):  # reading a pipe would block
        raise ConfigError(f"{path} is not a regular file")
    return read_toml(path)


def _is_run_or_gate(tables: Mapping[str, Any]) -> bool:
    """Whether a file is certainly not a pipeline. A broken pipeline must not be skipped, or it would be pruned."""
    if "task" in tables:
        return not isinstance(tables.get("run"), str) and _PIPELINE_ONLY_KEYS.isdisjoint(tables)
    has_thresholds = all(
        isinstance(table, Mapping) and not any(isinstance(value, str) for value in table.values())
        for key, table in tables.items()
        if key not in ("min_sites", "assume_unchanged_data")
    )
    return bool(tables) and set(map(british, tables)) <= _GATE_KEYS and has_thresholds


def _inlined(tables: dict[str, Any], directory: Path, referenced: list[Path]) -> dict[str, Any]:
    if "task" in tables:
        raise ConfigError("[task] belongs in a run file", hint='set run = "FILE", or write [run.task]')
    if "code" in tables:
        raise ConfigError(
            "code is not a key of a pipeline file", hint="put the task's module next to the run file, and [code] in it"
        )
    definition = dict(tables)
    for key in ("run", "gate"):
        value, location, base = tables.get(key), key, directory
        if isinstance(value, str):
            referenced.append(file := directory / value)
            with located(key):
                value, location, base = _read_file(file), f"{key}: {file}", file.parent
        if isinstance(value, dict):
            with located(location):
                if key == "gate":
                    Gate.from_dict(value)
                definition[key] = _with_absolute_paths(value, base) if key == "run" else value
                if key == "run" and ":" in (task := value["task"]["name"]):
                    files = read_code(task, base, RunConfig.from_dict(raw_tables.deployed(value)).code)
                    try:
                        check_source(task, files)  # no import: a dry run may read an unreviewed pull request
                    except TaskError as err:
                        raise ConfigError(err.message, hint=err.hint, code=err.code) from err
                    report.check(definition[key]["task"], files, base, may_import=False)
                    report.list_contents(files)
                    definition["code"] = uploads.encode(files)
                    referenced += [base / name for name in files]
    config = PipelineConfig.from_dict(definition)
    definition |= {key: getattr(config, key) for key in ("run", "gate") if key in definition}  # in British spelling
    plain: dict[str, Any] = json.loads(to_json(definition))
    return plain


def read_code(task: str, directory: Path, code: CodeSection | None = None) -> dict[str, bytes]:
    """Read a custom task's files without importing them."""
    uploads.check(task, {f"{re.split('[.:]', task)[0]}.py": b""})  # the name must not lead out of the directory
    with reading(directory, ConfigError):
        files = plugins.module_files(task, directory, code=code)
    uploads.check(task, files)
    return files


def _with_absolute_paths(tables: dict[str, Any], directory: Path) -> dict[str, Any]:
    """Validate a run file, and resolve its paths against its directory as ``fl run start`` does."""
    config, base = RunConfig.from_dict(tables), Path(os.path.abspath(directory))
    tables = raw_tables.deployed(tables)  # so that a change to the simulation does not update the pipeline
    if not written.is_stored(tables):
        as_written = functools.partial(RunConfig.from_tables, is_stored=True)
        tables = defaults.expanded(raw_tables.respelled(RunConfig, tables), as_written)
    if model := config.run.initial_model:
        tables = {**tables, "run": {**tables["run"], "initial_model": os.path.normpath(base / model)}}
    if config.run.send_base:
        tables = {**tables, "task": with_source(config.task, base)}
    if ":" in config.task["name"]:  # it is validated where it runs
        return tables
    try:
        task = registry.create(config.task["name"], options(config.task), search_path=base)
    except InputError as err:
        raise ConfigError(err.message, hint=err.hint, code=err.code, key=err.key) from err
    paths = {key: os.path.normpath(path) for key in config.task if isinstance(path := getattr(task, key, None), Path)}
    return {**tables, "task": {**config.task, **paths}}


def _git(directory: Path, *arguments: str) -> str | None:
    """Return Git's output; ``None`` if Git fails or is not installed."""
    command = ["git", "--no-optional-locks", "-c", "core.fsmonitor=false", "-C", str(directory), *arguments]
    try:
        done = subprocess.run(command, capture_output=True, check=True, timeout=GIT_TIMEOUT_S)
    except (OSError, subprocess.SubprocessError):
        return None
    return done.stdout.decode(errors="replace").strip()
