"""Adapters for the removed functions of ``server`` that ``fl/deprecated.txt`` lists; see ``fl.deprecated``."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from fl.flower.wire import fleet, messages
from server.commands import run, run_client
from server.journals import read_run_file
from server.processes import supervisor
from server.settings.control_plane import ControlPlaneConfig


def _home_first(command: Callable[..., None]) -> Callable[..., None]:
    """Wrap an ``fl run`` command so that it takes the state directory as its first argument."""

    def adapter(where: Path, *arguments: Any, **options: Any) -> None:
        command(*arguments, home=where, **options)

    adapter.__doc__ = f"Use ``server.commands.run.{command.__name__}``."
    return adapter


start, list_runs, resume = _home_first(run.start), _home_first(run.list_runs), _home_first(run.resume)
show, log, stop = _home_first(run.show), _home_first(run.log), _home_first(run.stop)


def start_app(where: Path, directory: Path, options: list[str], **how: Any) -> None:
    """Use ``server.commands.run.start``."""
    run.start(None, directory, options, home=where, **how)


def start_queued(room: Any, file: Path, **how: Any) -> Any:
    """Use ``server.commands.run_client.start``."""
    return run_client.start(room, file, read_run_file(file), **how)


def follow_queued(room: Any, name: str, **how: Any) -> Any:
    """Use ``server.commands.run_client.follow``."""
    return run_client.follow(room, name, None, **how)


def read_control_room_config(home: Any) -> ControlPlaneConfig:
    """Use ``server.settings.control_plane.ControlPlaneConfig.of``."""
    return ControlPlaneConfig.of(home.config())


def start_room(group: Any, home: Any, *, say: Callable[[str], None]) -> Any:
    """Use ``server.processes.supervisor.start_control_plane``."""
    supervisor.start_control_plane(group, home)
    return supervisor.wait_for_control_plane(group, home, say=say)


def lost_reply(head: bytes, reason: str) -> tuple[bytes, str, bytes]:
    """Use ``fl.flower.wire.fleet.error_reply``."""
    return fleet.error_reply(head, messages.CRASHED, reason)
