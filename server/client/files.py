"""The methods of ``Client`` that upload a project's files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fl import console
from fl.config.names import printable
from fl.errors import ConfigError
from fl.system.files.digests import file_digest
from fl.system.files.file_errors import reading
from server.client.connection import Connection
from server.client.upload import Upload

TIMEOUT_S = 900.0
"""The centre verifies and syncs the whole file before it responds to the last part."""


class FileMethods(Connection):
    """Files that a project's runs use."""

    def upload_file(
        self, file: Path | str, *, project: str | None = None, dry_run: bool = False, label: str = ""
    ) -> str:
        """Upload a file unless the project has it, and return its path at the centre, as for ``run.initial_model``.

        Args:
            file: The file, which is sent unchanged.
            project: The only project that can use it; by default the user's only project, or ``default``.
            dry_run: Whether to only check that there is room for it.
            label: The name to show in the progress; by default the file's.

        Raises:
            InputError: If the file is empty or a pickle, or exceeds the project's limit.
            UnreachableError: If six attempts in a row fail. Another call continues after the last part received.
        """
        file = Path(file)
        size_bytes = _checked_size(file)
        subject = printable(f"{label or file.name} ({console.human_bytes(size_bytes)})")
        with console.busy(f"hashing {subject}"):
            route = f"/uploads/{file_digest(file)}"
        scope = {"project": project or ""}
        state = self._request(dict[str, Any], "GET", route, params={**scope, "size_bytes": size_bytes})
        if state["is_stored"]:
            console.say(f"the project already has {subject}")
        elif dry_run:
            console.say(f"would upload {subject}")
        else:
            with reading(file, ConfigError), file.open("rb") as source, console.busy(f"uploading {subject}") as update:

                def show(sent_bytes: int) -> None:
                    update(f"uploading {subject}: {sent_bytes / size_bytes:.0%}", sent_bytes, size_bytes)

                Upload(self, route, scope, source, show).run(TIMEOUT_S)
            console.say(f"uploaded {subject}")
        return str(state["path"])

    def _centre_has(self, path: Path | str, project: str | None, *, is_model: bool = False) -> bool:
        """Return whether a path names something at the centre."""
        params = {"path": str(path), "project": project or "", "is_model": is_model}
        return self._request(dict[str, bool], "GET", "/path-check", params=params)["is_usable"]


def _checked_size(file: Path) -> int:
    from fl.tasks.weights.weight_files import is_pickle  # its package imports NumPy

    with reading(file, ConfigError):
        size_bytes = file.stat().st_size
    if not size_bytes or not file.is_file():
        raise ConfigError(f"{file} is empty, or not a regular file", hint="save or download it again")
    if is_pickle(file):
        raise ConfigError(
            f"{file} is a pickle or a zip archive, which is never uploaded",
            hint="use safetensors; fl run start and Federation.submit convert run.initial_model",
        )
    return size_bytes
