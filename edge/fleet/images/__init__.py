"""Builds fedfleet's container images from the Containerfile, with Docker, Podman or buildah.

``fl fleet images``, ``fl fleet bundle build`` and ``images/build.sh`` all use ``builder``. The script runs with any
Python, so importing this package must need only the standard library.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from edge.fleet.images import builder
from edge.fleet.images.recipe import Recipe, select_base


def check(names: Iterable[str], *, architecture: str, engine: str | None = None, base: str | None = None) -> None:
    """Raise an ``InputError`` if these images cannot be built on this computer. Builds nothing."""
    for name in names:
        recipe = Recipe(name=name, architecture=architecture, base=select_base(name, base))
        builder.select_engine(recipe, engine)


def build(
    name: str,
    *,
    architecture: str,
    engine: str | None = None,
    base: str | None = None,
    extras: Sequence[str] = (),
    requirements: Path | None = None,
) -> tuple[str, Path]:
    """Build an image unless it is cached, and show the progress. Return its reference and its OCI archive."""
    from fl import console

    recipe = Recipe(
        name=name,
        architecture=architecture,
        base=select_base(name, base),
        extras=tuple(extras),
        requirements=requirements,
    )
    selected = builder.select_engine(recipe, engine)
    with console.busy(f"building {name}") as progress, builder.start(recipe, selected, progress) as job:
        return recipe.reference, job.archive()
