"""The options of the ``fl sim`` commands that can use a Ray cluster."""

from __future__ import annotations

from typing import Annotated

import typer

from simulations.engine.ray.connection import RayOptions

RayAddress = Annotated[
    str | None,
    typer.Option(metavar="ADDRESS", help="Run on a Ray cluster: HOST:6379, ray://HOST:10001, auto or local."),
]
RayGpus = Annotated[
    float | None,
    typer.Option(metavar="GPUS", help="GPUs per Ray worker: 0, 1 or a fraction. [dim]default: from training.device[/]"),
]


def ray_options(address: str | None, gpus: float | None) -> RayOptions | None:
    """Validate the options; see ``RayOptions.of``."""
    return RayOptions.of(address, gpus)


def ray_arguments(options: RayOptions | None) -> list[str]:
    """Return the options as command-line arguments, for the command that resumes a run."""
    if options is None:
        return []
    gpus = [] if options.gpus is None else ["--ray-gpus", f"{options.gpus:g}"]
    return ["--ray-address", options.address, *gpus]
