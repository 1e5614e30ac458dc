"""Builds the pip command for an extra's packages, which works however fedfleet itself was installed."""

from __future__ import annotations

import importlib.metadata
import shlex


def command(extra: str) -> str:
    """Return the pip command that installs the packages of an extra.

    A requirement with only a lower bound is given without it, because pip installs the newest version.

    Example:
        >>> command("plot"), command("edge")
        ('pip install matplotlib', "pip install 'pyinfra==3.10.*'")
    """
    mark = f'extra == "{extra}"'
    parts = [line.partition(";") for line in importlib.metadata.requires("fedfleet") or ()]
    packages = [package.strip() for package, _, condition in parts if mark in condition.replace("'", '"')]
    return shlex.join(
        [
            "pip",
            "install",
            *(
                requirement if "==" in requirement or "<" in requirement else requirement.partition(">=")[0]
                for requirement in packages
            ),
        ]
    )
