"""The ``fl fleet bundle`` commands: build and verify the bundles that are sent to sites."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_result
from fl.system.files import check_exists
from fl.system.text import counted

if TYPE_CHECKING:
    from edge.fleet.manifest import Manifest

_BundleFile = Annotated[Path, typer.Argument(metavar="BUNDLE.yaml", help="The bundle specification.")]
_Mirror = Annotated[
    str | None, typer.Option(metavar="URL", help="Download everything from URL/HOST/PATH; default: FEDFLEET_MIRROR.")
]
_Ca = Annotated[Path | None, typer.Option(help="PEM file of a further CA to trust for downloads.")]

app = typer.Typer(help="Build and verify bundles for air-gapped sites.", no_args_is_help=True)


@app.callback()
def bundle() -> None:
    """Build and verify bundles for air-gapped sites."""


@app.command()
def build(
    file: _BundleFile,
    out: Annotated[Path, typer.Option(help="Directory of the bundle.")] = Path("bundle"),
    key: Annotated[Path | None, typer.Option(help="SSH signing key, or the .pub file of a key in ssh-agent.")] = None,
    as_json: AsJson = False,
    *,
    mirror: _Mirror = None,
    ca: _Ca = None,
    engine: Annotated[str | None, typer.Option(help="docker, podman or buildah; default: detected.")] = None,
    base: Annotated[str | None, typer.Option(help="Base of fedfleet's images; default: FEDFLEET_BASE_IMAGE.")] = None,
) -> None:
    """Build or update a bundle, and sign it.

    With distro in the bundle file, it downloads the pinned files, builds the images and packages the chart.
    """
    from edge.fleet import bundle, bundle_file, bundle_parts

    check_exists(key, ca)
    spec = bundle_file.read(file)
    architectures = bundle_file.listed(spec.architecture)
    for architecture in architectures[1:]:  # before the first bundle is built
        bundle_parts.check_engine(spec, architecture, engine, base)
    summaries = []
    for architecture in architectures:
        directory = out if len(architectures) == 1 else Path(f"{out}-{architecture}")
        manifest = bundle.build(
            file, directory, key=key, architecture=architecture, mirror=mirror, ca=ca, engine=engine, base=base
        )
        summaries.append(_summary(directory, manifest))
    bundle_parts.warn_of_versions(spec)
    facts, lines = zip(*summaries, strict=True)
    print_result(facts[0] if len(facts) == 1 else {"bundles": facts}, "\n".join(lines), as_json=as_json)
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
    print_result(*_summary(out, manifest), as_json=as_json)
    if signers is None:
        console.say("the signature was not verified: pass --signers")


@app.command("urls")
def _urls(file: _BundleFile, mirror: _Mirror = None, ca: _Ca = None, as_json: AsJson = False) -> None:
    """List the addresses that a mirror must have.

    Also writes the lock file.
    """
    from edge.fleet import bundle_parts
    from edge.fleet.downloads.client import shown

    check_exists(ca)
    with bundle_parts.open_catalogue(file, mirror, ca) as catalogue:
        bundle_parts.add_all(catalogue, file)
        catalogue.save_lock()
    urls = sorted(shown(url) for url in catalogue.paths)
    print_result({"urls": urls}, lambda: console.print_text("\n".join(urls)), as_json=as_json)


@app.command("mirror")
def _mirror(
    file: _BundleFile,
    out: Annotated[Path, typer.Option(help="Directory for a web server to serve.")] = Path("mirror"),
    mirror: _Mirror = None,
    ca: _Ca = None,
    as_json: AsJson = False,
) -> None:
    """Download a bundle's third-party files into a mirror.

    Also writes the lock file.
    """
    from edge.fleet import bundle_parts

    check_exists(ca)
    with bundle_parts.open_catalogue(file, mirror, ca) as catalogue:
        bundle_parts.add_all(catalogue, file)
        catalogue.download()
    with console.busy(f"writing {out}"):
        catalogue.export(out)
    files = len(catalogue.paths)
    print_result({"mirror": str(out), "files": files}, f"{out}: {counted(files, 'file')}", as_json=as_json)


def _summary(out: Path, manifest: Manifest) -> tuple[dict[str, Any], str]:
    size = sum(manifest.blobs.values())
    files = len(manifest.files)
    images = len(manifest.images)
    facts = {"bundle": str(out), "version": manifest.version, "files": files, "images": images, "size_bytes": size}
    contents = f"{counted(files, 'file')}, {counted(images, 'image')}, {console.human_bytes(size)}"
    return facts, f"{out}: release {manifest.version}, {contents}"
