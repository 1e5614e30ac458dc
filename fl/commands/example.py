"""Lists and copies the examples that are installed with fedfleet, for ``fl init`` and its earlier names."""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands._options import AsJson
from fl.commands._output import print_rows
from fl.errors import ConfigError
from fl.system import resources
from fl.system.files import storage_error

app = typer.Typer(help="List and copy the bundled examples.", no_args_is_help=True)


@app.command("list")
def list_examples(as_json: AsJson = False) -> None:
    """List the examples."""
    rows = [(name, _title(resources.folder("examples") / name)) for name in resources.names("examples")]
    result = [{"name": name, "description": title} for name, title in rows]
    print_rows(result, ("example", "description"), rows, as_json=as_json)


@app.command()
def copy(
    name: Annotated[str, typer.Argument(help="The example; see fl init.")],
    to: Annotated[
        Path | None, typer.Argument(metavar="[DIR]", help="The directory to create. [dim]default: examples/NAME[/]")
    ] = None,
) -> None:
    """Copy an example into a new directory, and print its path."""
    console.out.print(str(_copy(name, to)), markup=False, soft_wrap=True)


def _copy(name: str, to: Path | None) -> Path:
    known = resources.names("examples")
    if name not in known:
        raise ConfigError(f"unknown example {name}", hint=f"available: {', '.join(known)}")
    to = to or Path("examples") / name
    if to.exists():
        raise ConfigError(f"{to} already exists", hint=f"choose another directory: fl init examples/{name} DIR")
    with _staged(to) as part:
        shutil.copytree(resources.folder("examples") / name, part, ignore=shutil.ignore_patterns("__pycache__"))
    return to


@contextlib.contextmanager
def _staged(to: Path) -> Iterator[Path]:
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


def _title(folder: Path) -> str:
    return (folder / "README.md").read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
