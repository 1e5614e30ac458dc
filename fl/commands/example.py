"""``fl example``: lists and copies the examples that are installed with fedfleet."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.errors import ConfigError
from fl.system import resources
from fl.system.files import storage_error

app = typer.Typer(help="List and copy the bundled examples.", no_args_is_help=True)


@app.command("list")
def list_examples() -> None:
    """List the examples."""
    rows = [(name, _title(resources.folder("examples") / name)) for name in resources.names("examples")]
    console.print_table(("example", "description"), rows)


@app.command()
def copy(
    name: Annotated[str, typer.Argument(help="The example; see fl example list.")],
    to: Annotated[
        Path | None, typer.Argument(metavar="[DIR]", help="The directory to create. [dim]default: examples/NAME[/]")
    ] = None,
) -> None:
    """Copy an example into a new directory, and print its path."""
    known = resources.names("examples")
    if name not in known:
        raise ConfigError(f"unknown example {name}", hint=f"available: {', '.join(known)}")
    to = to or Path("examples") / name
    if to.exists():
        raise ConfigError(f"{to} already exists", hint=f"choose another directory: fl example copy {name} DIR")
    part = to.with_name(f".{to.name}.part")
    try:
        shutil.rmtree(part, ignore_errors=True)
        shutil.copytree(resources.folder("examples") / name, part, ignore=shutil.ignore_patterns("__pycache__"))
        part.rename(to)
    except OSError as err:
        shutil.rmtree(part, ignore_errors=True)
        raise storage_error(to, err) from err
    console.out.print(str(to), markup=False, soft_wrap=True)


def _title(folder: Path) -> str:
    return (folder / "README.md").read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
