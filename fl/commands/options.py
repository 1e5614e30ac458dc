"""Options that the commands of several packages share."""

import os
from pathlib import Path
from typing import Annotated

import typer

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
AsCsv = Annotated[bool, typer.Option("--csv", help="Print CSV.")]
Overrides = Annotated[
    list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override a dotted key; repeatable.")
]
OpenBrowser = Annotated[bool, typer.Option("--open", help="Open the page in the browser.")]
Encoding = Annotated[
    str | None, typer.Option(metavar="NAME", help="The encoding of text files that are not UTF-8, such as cp1250.")
]
PasswordFile = Annotated[Path | None, typer.Option("--password-file", help="File with the key's password.")]


def _local_journals() -> dict[str, Path]:
    """Return the journals in the default state directories of ``fl up`` and of a centre, by the names of their runs."""
    homes = os.environ.get("FEDFLEET_SERVER_HOME") or ".fedfleet/server", os.environ.get("FEDFLEET_HOME") or ".fedfleet"
    return {path.name: path for home in homes for path in Path(home).glob("runs/*/")}


def _journal(path: Path) -> Path:
    return path if path is None or os.path.lexists(path) else _local_journals().get(str(path), path)


JournalDirectory = Annotated[
    Path,
    typer.Argument(
        metavar="RUN",
        help="The journal of a finished or active run, or the name of a run on this machine.",
        callback=_journal,
        autocompletion=lambda: sorted(_local_journals()),
    ),
]
