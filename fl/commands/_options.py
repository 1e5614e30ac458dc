"""Options that the commands of several packages share."""

from pathlib import Path
from typing import Annotated

import typer

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
AsCsv = Annotated[bool, typer.Option("--csv", help="Print CSV.")]
Overrides = Annotated[
    list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override a dotted key; repeatable.")
]
OpenBrowser = Annotated[bool, typer.Option("--open", help="Open the page in the browser.")]
PasswordFile = Annotated[Path | None, typer.Option("--password-file", help="File with the key's password.")]
JournalDirectory = Annotated[Path, typer.Argument(metavar="DIR", help="The journal of a finished or active run.")]
