"""The ``fl fleet images`` command: build the container images, and push them for the charts."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated

import typer

from fl import __version__, console
from fl.commands.options import AsJson
from fl.commands.output import print_result
from fl.errors import InputError

DEFAULT_NAMES = ("server", "site", "site-torch")
# Without a dot or a port in the first part, an engine would push to Docker Hub.
REGISTRY = r"(?:localhost|[\w-]+(?:\.[\w-]+)+|[\w-]+(?=:)|\[[0-9a-f:]+\])(?::\d+)?"
PREFIX = re.compile(rf"(?!-){REGISTRY}(?:/[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*)*/?", re.ASCII)


def images(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", help="The images. Default: server, site and site-torch.")
    ] = None,
    push: Annotated[
        str | None, typer.Option(metavar="REGISTRY/PREFIX", help="Push the images, and write the charts' values.")
    ] = None,
    tag: Annotated[str | None, typer.Option(help="Tag of the pushed images. Default: fedfleet's version.")] = None,
    out: Annotated[Path | None, typer.Option(help="Directory of the values files. Default: the current one.")] = None,
    arch: Annotated[str | None, typer.Option(help="amd64 or arm64. Default: this computer's.")] = None,
    gpu: Annotated[bool, typer.Option("--gpu", help="Also build site-cuda, for NVIDIA GPUs.")] = False,
    extras: Annotated[
        str, typer.Option(metavar="A,B", help="More extras of fedfleet, for the named images or else the task images.")
    ] = "",
    requirements: Annotated[
        Path | None, typer.Option(help="An app's requirements file, for the named images or else the task images.")
    ] = None,
    engine: Annotated[
        str | None, typer.Option(help="docker, podman or buildah. Default: $FEDFLEET_ENGINE, or the first that works.")
    ] = None,
    base: Annotated[
        str | None, typer.Option(help="Base image with Python and pip. Default: $FEDFLEET_BASE_IMAGE, or Python's.")
    ] = None,
    refresh: Annotated[bool, typer.Option("--refresh", help="Pull the base again, and rebuild every layer.")] = False,
    as_json: AsJson = False,
    *,
    environment: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=DIR", help="A Python environment to copy into the task images; repeatable."),
    ] = None,
) -> None:
    """Build the container images, and push them for the charts.

    Without --push, it prints the paths of their OCI archives. Unchanged images are not built again.
    """
    from edge.fleet.images import builder, chart_values, environments
    from edge.fleet.images.recipe import Recipe, native_architecture, select_base

    _check_destination(push, tag, out)
    copied = environments.parse_all(environment or ())
    selected = list(names or DEFAULT_NAMES)
    if gpu:
        selected.append("site-cuda")
    recipes = []
    for name in dict.fromkeys(selected):
        is_extended = bool(names) or name.startswith("site-")
        recipe = Recipe(
            name=name,
            architecture=native_architecture() if arch is None else arch,
            base=select_base(name, base),
            extras=tuple(extras.replace(",", " ").split()) if is_extended else (),
            requirements=requirements if is_extended else None,
            environments=copied if is_extended else (),
        )
        recipes.append(recipe)
    program = builder.select_engine(recipes[0], engine)
    directory = out or Path()
    if push:
        directory.mkdir(parents=True, exist_ok=True)
        chart_values.read(directory)  # so that a damaged file is reported before the builds

    results: dict[str, dict[str, str]] = {}
    lines = []
    for number, recipe in enumerate(recipes, 1):
        console.say(f"image {number} of {len(recipes)}: {recipe.name} for {recipe.architecture}, with {program.name}")
        with console.busy(recipe.name) as progress, builder.start(recipe, program, progress, refresh=refresh) as job:
            if push:
                repository = f"{push.rstrip('/')}/fl-{recipe.name}"
                pushed_tag = tag or __version__ + recipe.suffix
                digest = job.push(f"{repository}:{pushed_tag}")
                results[recipe.name] = {"repository": repository, "tag": pushed_tag, "digest": digest}
                lines.append(f"{repository}:{pushed_tag}@{digest}")
            else:
                archive = str(job.archive())
                results[recipe.name] = {"reference": recipe.reference, "archive": archive}
                lines.append(archive)
    files = [str(path) for path in chart_values.update(directory, results)] if push else []
    print_result({"images": results, "values": files}, lambda: console.print_text("\n".join(lines)), as_json=as_json)
    if files:
        console.say(f"wrote {', '.join(files)}: pass a chart's file with --values to helm or fl server site invite")


def _check_destination(push: str | None, tag: str | None, out: Path | None) -> None:
    if push is None:
        if tag is not None or out is not None:
            raise InputError("--tag and --out need --push", hint="--push registry.example.org/fedfleet")
        return
    if "@" in push:
        raise InputError(
            "--push must not contain credentials or a digest", hint="log in with the engine's login command"
        )
    if not PREFIX.fullmatch(push):
        raise InputError(
            f"--push is {push!r}, must be a registry's host and a lower-case path, without a scheme or tag",
            hint="--push registry.example.org/fedfleet",
        )
    if tag is not None and (tag == "latest" or not re.fullmatch(r"\w[\w.-]{0,127}", tag, re.ASCII)):
        raise InputError(f"--tag is {tag!r}, must be an image tag other than latest", hint=f"--tag {__version__}-1")
