"""The command, and the sources of its requirements."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.config.toml import read_toml
from fl.errors import ConfigError
from fl.system.files import check_exists
from fl.system.text import counted


def wheels(
    sources: Annotated[
        list[str],
        typer.Argument(
            metavar="SOURCE...",
            help="A run file, a Flower app's directory, a requirements file, or a requirement such as 'monai>=1.4'.",
        ),
    ],
    out: Annotated[Path, typer.Option(metavar="DIR", help="The directory to add the wheels to.")] = Path("wheels"),
    image: Annotated[
        str,
        typer.Option(help="site, site-torch, site-cuda, site-cuda12, or a file from pip list --format json."),
    ] = "site-torch",
    arch: Annotated[str, typer.Option(help="The site's architecture: x86_64 or aarch64.")] = "x86_64",
    python: Annotated[str, typer.Option(metavar="VERSION", help="The image's version of Python.")] = "3.11",
    find_links: Annotated[
        list[Path] | None, typer.Option(metavar="DIR", help="Also search this directory of wheels; repeatable.")
    ] = None,
    no_index: Annotated[bool, typer.Option("--no-index", help="Search only --find-links.")] = False,
    as_json: AsJson = False,
) -> None:
    """Collect the wheels that a task image lacks, for a wheelhouse.

    The image's own packages, such as torch, are never collected or replaced. No package's code runs.
    """
    from fl.commands.wheels.download import download
    from fl.commands.wheels.image import Image
    from fl.commands.wheels.resolution import resolve

    directories = find_links or []
    check_exists(*directories)
    target = Image.of(image, python, arch)
    declared = [entry for number, source in enumerate(sources, 1) for entry in _requirements_of(source, number)]
    index_options = [f"--find-links={directory.resolve().as_uri()}" for directory in directories]
    if no_index:
        index_options.append("--no-index")
    selected = resolve(declared, target, index_options)
    download(selected, out)

    names = [wheel.file_name for wheel in selected]
    if as_json:
        console.print_json({"directory": str(out), "wheels": names})
        return
    for name in names:
        console.out.print(name, markup=False, soft_wrap=True)
    if names:
        console.say(f"collected {counted(len(names), 'wheel')} in {out}, for {image} with {target.platform}")
    else:
        console.say(f"no wheel is needed: {image} meets all requirements")


def _requirements_of(source: str, number: int) -> tuple[str, ...]:
    from fl.projects import requirements
    from fl.runfile import RunConfig, raw_tables

    path = Path(source)
    is_path = "/" in source or path.suffix in (".toml", ".txt")
    if "://" in source or not (is_path or os.path.isfile(path) or os.path.isfile(path / "pyproject.toml")):
        return requirements.validated([source], f"argument {number}")
    if path.is_dir():
        path /= "pyproject.toml"
    check_exists(path)
    if path.suffix != ".toml" or path.name == "pyproject.toml":
        return requirements.resolve(path.name, path.parent)
    code = RunConfig.from_dict(raw_tables.deployed(read_toml(path))).code
    if code is None or not code.requirements:
        raise ConfigError(f"{path} declares no requirements", hint='add [code] with requirements = ["monai>=1.4"]')
    return requirements.resolve(code.requirements, path.parent)
