"""The runner's command-line arguments and per-task resource limits. All other settings are in ``site.toml``."""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from edge.home import Home, SiteFile
from fl.config._bounds import Positive, PositiveInt, Range, check_bounds
from fl.errors import ConfigError
from fl.system.processes import python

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

    runtime_api: str
    """Where the SuperNode's Runtime API listens, ``host:port`` on loopback."""

    preload: tuple[str, ...] = PRELOAD
    """Modules that are imported before any task, if they are installed."""

    def __post_init__(self) -> None:
        host, _, port = self.runtime_api.rpartition(":")
        if not host or not port.isdigit():
            raise ConfigError(f"runtime-api is {self.runtime_api!r}, must be host:port")


def command(home: Path, runtime_api: str, preload: Sequence[str] = PRELOAD) -> list[str]:
    """Return the command line that starts a runner."""
    argv = python("edge.runner", "--home", str(home.resolve()), "--runtime-api", runtime_api)
    return [*argv, "--preload", ",".join(preload)]


def parse(arguments: Sequence[str]) -> RunnerArguments:
    """Parse and validate the arguments.

    Raises:
        ConfigError: If a value is invalid.
    """
    parser = argparse.ArgumentParser(prog="edge.runner", description="Run a SuperNode's tasks in warm processes.")
    parser.add_argument("--home", type=Path, required=True, help="site state directory, with site.toml")
    parser.add_argument("--runtime-api", required=True, help="host:port of the SuperNode's Runtime API")
    parser.add_argument("--preload", default=",".join(PRELOAD), help="modules to import before any task")
    args = parser.parse_args(arguments)
    return RunnerArguments(
        home=Home(args.home.resolve()),
        runtime_api=args.runtime_api,
        preload=tuple(name for name in args.preload.split(",") if name),
    )
