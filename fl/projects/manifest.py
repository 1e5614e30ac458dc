"""The file that describes a collected project, in its upload, its bundle and its journal's copy.

It is an ordinary file of the bundle, so approvals and signatures cover it. A copy with this file is complete: it is
never collected again, and so keeps its digest.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.errors import ConfigError

FILE = "fedfleet-project.json"
FORMAT = 3
"""Format 2 adds ``script`` and ``work_directory``, and 3 ``network``. A project has the first that it needs, and so
keeps its digest."""
SOURCE_DIRECTORY = "src"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """A project's description.

    Attributes:
        files: The paths of its files, without the manifest and the signature.
        requirements: Its libraries, which are also the ``dependencies`` of the bundle's ``pyproject.toml``.
        uses_src: Whether ``src/`` is on the import path.
        task_in_src: Whether the task is there. Only then does ``src/`` come before the libraries, as in a simulation.
        script: The ``[task]`` table, if the task is a script.
        work_directory: Whether the task needs a work directory.
        network: Whether it needs the network.
    """

    files: tuple[str, ...]
    requirements: tuple[str, ...] = ()
    uses_src: bool = False
    task_in_src: bool = False
    script: Mapping[str, Any] | None = dataclasses.field(default=None, hash=False)
    work_directory: bool = False
    network: bool = False

    @property
    def format(self) -> int:
        """The earliest format that can describe the project."""
        if self.network:
            return 3
        return 2 if self.script or self.work_directory else 1

    @property
    def resources(self) -> tuple[str, ...]:
        """The files that are not modules."""
        return tuple(path for path in self.files if not path.endswith(".py"))

    def encode(self) -> bytes:
        """Return the file's content."""
        fields = {"format": self.format, **dataclasses.asdict(self)}
        if self.format < 3:
            del fields["network"]
        if self.format == 1:
            del fields["script"], fields["work_directory"]
        return json.dumps(fields, indent=2).encode() + b"\n"


def of_files(files: Mapping[str, bytes]) -> Manifest | None:
    """Return the manifest among a task's files; ``None`` if they were sent without ``[code]``.

    Raises:
        ConfigError: If it is invalid.
    """
    return _decode(files[FILE]) if FILE in files else None


def of_directory(directory: Path) -> Manifest | None:
    """As ``of_files``, for an unpacked bundle or a journal's copy."""
    path = directory / FILE
    return _decode(path.read_bytes()) if path.is_file() else None


def is_plain_path(path: str) -> bool:
    """Return whether a relative path has one spelling, and stays within its directory."""
    return path.isprintable() and "\\" not in path and not {"", ".", ".."} & set(path.split("/"))


def _decode(content: bytes) -> Manifest:
    damaged = ConfigError(f"the project's {FILE} is damaged", hint="submit the run again with fl run start")
    try:
        fields = json.loads(content)
        if fields["format"] not in (1, 2, FORMAT):
            raise ConfigError(f"the project's {FILE} has a newer format than {FORMAT}", hint="upgrade fedfleet")
        files = fields["files"]
        requirements = fields["requirements"]
        flags = {key: fields[key] for key in ("uses_src", "task_in_src")}
        script = None
        if fields["format"] == 3:
            flags["network"] = fields["network"]
        if fields["format"] >= 2:
            flags["work_directory"] = fields["work_directory"]
            script = fields["script"]
    except (ValueError, LookupError, TypeError, RecursionError) as err:
        raise damaged from err
    has_types = _is_text_list(files) and _is_text_list(requirements) and set(map(type, flags.values())) == {bool}
    if not (has_types and isinstance(script, dict | None) and all(map(is_plain_path, files))):
        raise damaged
    return Manifest(files=tuple(files), requirements=tuple(requirements), script=script, **flags)


def _is_text_list(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(entry, str) for entry in value)
