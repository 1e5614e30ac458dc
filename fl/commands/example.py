"""Copies the examples that are installed with fedfleet, for ``fl init``."""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

from fl.errors import ConfigError
from fl.system.files import storage_error
from fl.system.installation import resources


def copy(name: str, to: Path | None) -> Path:
    """Copy an example into a new directory, by default ``examples/NAME``, and return that."""
    known = resources.names("examples")
    if name not in known:
        raise ConfigError(f"unknown example {name}", hint=f"available: {', '.join(known)}")
    to = to or Path("examples") / name
    if to.exists():
        raise ConfigError(f"{to} already exists", hint=f"choose another directory: fl init examples/{name} DIR")
    with staged(to) as part:
        shutil.copytree(resources.folder("examples") / name, part, ignore=shutil.ignore_patterns("__pycache__"))
    return to


@contextlib.contextmanager
def staged(to: Path) -> Iterator[Path]:
    """Yield a path at which to create a directory, whose content moves to ``to`` only if the block succeeds."""
    is_kept = to.is_dir()  # an empty directory is not replaced, because it may be a shell's working directory
    part = to / ".part" if is_kept else to.with_name(f".{to.name}.part")
    try:
        shutil.rmtree(part, ignore_errors=True)
        yield part
        for path in list(part.iterdir()) if is_kept else [part]:
            path.rename(to / path.relative_to(part))
    except OSError as err:
        raise storage_error(to, err) from err
    finally:
        shutil.rmtree(part, ignore_errors=True)


def title(folder: Path) -> str:
    """Return the heading of an example's README."""
    return (folder / "README.md").read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
