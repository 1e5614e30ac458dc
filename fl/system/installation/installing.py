"""Builds the pip command for an extra's packages, which works however fedfleet itself was installed."""

from __future__ import annotations

import importlib.metadata
import shlex
from collections.abc import Iterator


def command(extra: str) -> str:
    """Return the pip command that installs the packages of an extra.

    A requirement with only a lower bound is given without it, because pip installs the newest version.

    Example:
        >>> command("plot"), command("edge")
        ('pip install matplotlib', "pip install 'pyinfra==3.10.*'")
    """
    requirements = dict.fromkeys(_requirements(extra))
    packages = [line if "==" in line or "<" in line else line.partition(">=")[0] for line in requirements]
    return shlex.join(["pip", "install", *packages])


def _requirements(extra: str) -> Iterator[str]:
    """Yield the requirements of an extra, including those of the other extras that it names."""
    for line in importlib.metadata.requires("fedfleet") or ():
        package, _, condition = (part.strip() for part in line.partition(";"))
        if f'extra == "{extra}"' not in condition.replace("'", '"'):
            continue
        if package.startswith("fedfleet["):
            for other in package.removeprefix("fedfleet[").removesuffix("]").split(","):
                yield from _requirements(other.strip())
        else:
            yield package
