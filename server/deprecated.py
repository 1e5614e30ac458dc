"""Adapters for the removed functions of ``server`` that ``fl/deprecated.txt`` lists; see ``fl.deprecated``."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from fl.errors import StorageError
from fl.flower.wire import fleet, messages
from fl.system import deprecation
from server.commands import run
from server.commands.run import run_client
from server.home import Home, choose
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
    """Use ``server.commands.run.run_client.start``."""
    return _start(run_client.start, room, file, read_run_file(file), **how)


def follow_queued(room: Any, name: str, **how: Any) -> Any:
    """Use ``server.commands.run.run_client.follow``."""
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


class FormerNames(deprecation.Finder):
    """Use ``fl.system.deprecation.Finder``."""

    def is_package(self, fullname: str) -> bool:
        """Whether a module of an earlier release had submodules."""
        return any(name.startswith(f"{fullname}.") for name in deprecation.MOVED_MODULES)

    def get_source(self, fullname: str) -> str:
        """Source code that defines the names of such a module."""
        return f"from {fullname} import *\n"


def former_action(actions: Any, name: str) -> Any:
    """Use ``getattr``."""
    return getattr(actions, name)


def _start(function: Callable[..., str], *arguments: Any, **options: Any) -> str:
    own = {name: options.pop(name) for name in ("client", "file", "config", "directory", "options") if name in options}
    return function(*arguments, **own, submission=run_client._submission(**options))


def _start_run(function: Callable[..., Any], request: Any, current: Any, body: Any) -> Any:
    return function(request, None, current, body)  # only an idempotency key needs the response


def _admit(_: object, self: Any, der: bytes) -> Any:
    return self.identify(der)


def _unknown_undelivered() -> set[int]:
    """Makes the gateway poll for each site in turn, as the first release did."""
    raise StorageError("SuperLink's database was not given")


def _calls(
    current: Callable[..., None],
    self: Any,
    config: Any,
    superlink: Any,
    nodes: Any,
    counters: Any,
    changed: Any,
    spool: Path,
) -> None:
    current(self, config, superlink, nodes, counters, changed, spool, spool / "files", _unknown_undelivered)


def _postbox(current: Callable[..., None], self: Any, config: Any, ask: Any) -> None:
    current(self, config, ask, _unknown_undelivered)


def _idle_interval_s(self: Any) -> float:
    from server.gateway.superlink.long_poll import IDLE_S

    return max(IDLE_S, float(self.waiting / self._round_robin._idle.rate_per_s))


_idle_s = property(_idle_interval_s)


def _apps(current: Callable[..., None], self: Any, moves: Any, runs: Path, superlink: Any, *, now: Any) -> None:
    current(self, moves, runs, Home(runs.parent).run_folders, superlink, now=now)


def _home_of(session: Any) -> Home:
    """The state directory of an SQLite store; with PostgreSQL, the one that commands use by default."""
    url = session.get_bind().engine.url
    return Home(Path(url.database).parent) if url.get_backend_name() == "sqlite" else choose(None)


def _model(current: Callable[..., Any], session: Any, reference: str, *, visible: Any = None) -> Any:
    return current(session, _home_of(session), reference, visible=visible)


def _models(current: Callable[..., Any], session: Any, **filters: Any) -> Any:
    return current(session, _home_of(session), **filters)
