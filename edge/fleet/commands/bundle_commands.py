"""The ``fl fleet bundle`` commands: build and verify the bundles that are sent to sites."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands._options import AsJson
from fl.commands._output import print_result
from fl.system.files import check_exists
from fl.system.text import counted

app = typer.Typer(help="Build and verify bundles for air-gapped sites.", no_args_is_help=True)


@app.callback()
def bundle() -> None:
    """Build and verify bundles for air-gapped sites."""


@app.command()
def build(
    file: Annotated[Path, typer.Argument(metavar="BUNDLE.yaml", help="The bundle specification.")],
    out: Annotated[Path, typer.Option(help="Directory of the bundle.")] = Path("bundle"),
    key: Annotated[Path | None, typer.Option(help="SSH signing key, or the .pub file of a key in ssh-agent.")] = None,
    as_json: AsJson = False,
) -> None:
    """Build or update a bundle, and sign it."""
    from edge.fleet import bundle

    check_exists(key)
    manifest = bundle.build(file, out, key=key)
    _report(out, manifest.version, manifest.blobs, len(manifest.files), len(manifest.images), as_json)
    if key is None:
        console.say("the bundle is not signed: pass --key, and set release.signers in the fleet file")


@app.command()
def verify(
    out: Annotated[Path, typer.Argument(metavar="DIR", help="The bundle.")] = Path("bundle"),
    signers: Annotated[Path | None, typer.Option(help="OpenSSH allowed signers file, with principal fleet.")] = None,
    as_json: AsJson = False,
) -> None:
    """Verify a bundle's digests and signature."""
    from edge.fleet import bundle

    check_exists(signers)
    manifest = bundle.verify(out, signers=signers)
    _report(out, manifest.version, manifest.blobs, len(manifest.files), len(manifest.images), as_json)
    if signers is None:
        console.say("the signature was not verified: pass --signers")


def _report(out: Path, version: str, blobs: dict[str, int], files: int, images: int, as_json: bool) -> None:
    size = sum(blobs.values())
    facts = {"bundle": str(out), "version": version, "files": files, "images": images, "size_bytes": size}
    message = (
        f"{out}: release {version}, {counted(files, 'file')}, {counted(images, 'image')}, {console.human_bytes(size)}"
    )
    print_result(facts, message, as_json=as_json)
