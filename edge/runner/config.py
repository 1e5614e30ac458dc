"""The runner's command-line arguments and per-task resource limits. All other settings are in ``site.toml``."""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from edge.home import Home
from edge.site_file import SiteFile
from fl.config.bounds import Positive, PositiveInt, Range, check_bounds
from fl.system.processes.supervision import python

PRELOAD = ("torch", "fl.flower.client_app")
MESSAGE_LIFE_S = 12 * 3600.0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Resource limits of one task execution, including its child processes."""

    memory_mib: Annotated[int | None, Range(at_least=64)] = None
    """Resident memory, including pages shared with the fork server (about 300 MiB with torch); no limit by default."""

    time_s: Positive = MESSAGE_LIFE_S
    """Wall-clock time from start to reply; defaults to Flower's message TTL."""

    cpu_s: PositiveInt | None = None
    """CPU time of each process; no limit by default."""

    def __post_init__(self) -> None:
        check_bounds(self, separator="-")

    @classmethod
    def of(cls, site: SiteFile) -> Limits:
        """Return the limits set in ``site.toml``."""
        return cls(memory_mib=site.memory_mib, time_s=site.time_s or MESSAGE_LIFE_S, cpu_s=site.cpu_s)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunnerArguments:
    """The arguments of ``python -m edge.runner``."""

    home: Home
    """The site's state directory."""

    preload: tuple[str, ...] = PRELOAD
    """Modules that are imported before any task, if they are installed."""


def command(home: Path, preload: Sequence[str] = PRELOAD) -> list[str]:
    """Return the command line that starts a runner."""
    return python("edge.runner", "--home", str(home.resolve()), "--preload", ",".join(preload))


def parse(arguments: Sequence[str]) -> RunnerArguments:
    """Parse the arguments."""
    parser = argparse.ArgumentParser(prog="edge.runner", description="Run a site's tasks in warm processes.")
    parser.add_argument("--home", type=Path, required=True, help="site state directory, with site.toml")
    parser.add_argument("--preload", default=",".join(PRELOAD), help="modules to import before any task")
    args = parser.parse_args(arguments)
    return RunnerArguments(
        home=Home(args.home.resolve()),
        preload=tuple(name for name in args.preload.split(",") if name),
    )
