"""The ``[code]`` table of a run file."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CodeSection:
    """The ``[code]`` table: what a custom task needs besides the local modules that it imports."""

    files: tuple[str, ...] = ()
    """Other files to send, relative to the run file: paths, directories, or patterns such as ``configs/*.yaml``."""

    requirements: tuple[str, ...] | str = ()
    """The libraries that the task needs: a list such as ``["monai>=1.4"]``, or the path of a ``pyproject.toml`` or
    ``requirements.txt``."""
