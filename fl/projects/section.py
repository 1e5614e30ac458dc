"""The ``[code]`` table of a run file."""

from __future__ import annotations

import dataclasses
import posixpath

from fl.errors import ConfigError


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CodeSection:
    """The ``[code]`` table: what a custom task needs besides the local modules that it imports."""

    files: tuple[str, ...] = ()
    """Other files to send, relative to the run file: paths, directories, or patterns such as ``configs/*.yaml``."""

    requirements: tuple[str, ...] | str = ()
    """The libraries that the task needs: a list such as ``["monai>=1.4"]``, or the path of a ``pyproject.toml`` or
    ``requirements.txt``."""

    work_directory: bool | None = None
    """Whether the task gets a directory whose files last for the run, as ``site.work_dir``. Each site's owner must
    enable it. Unset: only if a script's command has ``{work}``."""

    network: bool = False
    """Whether the code needs [the network](confinement.md#the-network) at the sites. Each owner must grant it."""

    @property
    def needs_work_directory(self) -> bool:
        return bool(self.work_directory)

    def __post_init__(self) -> None:
        for entry in self.files:
            first_part = posixpath.normpath(entry).partition("/")[0]
            if not entry or first_part in ("", "..", "~"):
                raise ConfigError(
                    f"code.files has {entry!r}, must be a path inside the run file's directory",
                    hint="copy it into that directory, or move the run file up",
                    key="code.files",
                )
