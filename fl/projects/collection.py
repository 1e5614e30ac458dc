"""Collects a project from a user's directory, or reads it back from a copy."""

from __future__ import annotations

import dataclasses
from pathlib import Path

from fl.errors import ConfigError
from fl.projects import limits, listing, manifest, requirements, script
from fl.projects.manifest import Manifest
from fl.projects.modules import Modules
from fl.projects.section import CodeSection
from fl.system.files.file_errors import reading


def read(task: str, directory: Path, code: CodeSection | None) -> dict[str, bytes] | None:
    """Return a project's files by relative path, with its manifest and any signature.

    Returns:
        ``None`` if the run has no ``[code]``, and the directory is not the copy of a project either. Also if the
        table is empty and the task is not in the directory, because a simulation can use an installed one.

    Raises:
        ConfigError: If a file is missing or cannot be sent.
    """
    module = task.partition(":")[0]
    signature = module.partition(".")[0] + limits.SIGNATURE_SUFFIX
    described = manifest.of_directory(directory)
    if described is None:
        if code is None:
            return None
        try:
            described = _describe(task, directory, code, signature)
        except OSError as err:
            raise ConfigError(f"cannot read {err.filename}: {err.strerror}") from err
        if described is None:
            return None
    files = {manifest.FILE: described.encode()}
    signatures = [signature] if (directory / signature).is_file() else []
    for path in (*described.files, *signatures):
        with reading(directory / path):
            files[path] = (directory / path).read_bytes()
    limits.check(module, files)
    return files


def _describe(task: str, directory: Path, code: CodeSection, signature: str) -> Manifest | None:
    module = task.partition(":")[0]
    modules = Modules(directory)
    modules.add_task(task)
    if not modules.files:
        if code == CodeSection():
            return None
        if script.is_script(task):
            raise ConfigError(f"task.name is {script.file_of(task)}, but there is no such file in {directory}")
        raise ConfigError(f"task.name is {task!r}, but there is no {module.replace('.', '/')}.py in {directory}")
    listed = listing.expand(code.files, directory) - {signature}
    if isinstance(code, script.ScriptCode):
        listed = {path for path in listed if path.rpartition("/")[2] != f"{script.MODULE}.py"}
    for path in sorted(listed):
        limits.check_path(path)
        if path.endswith(".py"):
            modules.add_file(path)
    paths = sorted(listed | modules.files.keys())
    limits.check_size({path: (directory / path).stat().st_size for path in paths})
    for path in modules.files:
        limits.check_path(path)
    libraries = requirements.resolve(code.requirements, directory)
    described = Manifest(
        files=tuple(paths),
        requirements=libraries,
        uses_src=modules.uses_src,
        work_directory=code.needs_work_directory,
        network=code.network,
    )
    if not isinstance(code, script.ScriptCode):
        task_root, _ = modules.locate(module)
        return dataclasses.replace(described, task_in_src=bool(task_root))
    if not modules.imports_supplied:
        raise ConfigError(
            f"{script.file_of(task)} never imports {script.MODULE}, so it would train alone at each site",
            hint=f"add from {script.MODULE} import rounds, and use it as its epoch loop; fl init script has an example",
            key="task.name",
        )
    return dataclasses.replace(described, script=script.as_table(task, code.command))
