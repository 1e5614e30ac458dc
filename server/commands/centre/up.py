"""``fl server up``: supervises the centre's processes in the foreground until Ctrl-C."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.config import unknown
from fl.flower.wire.versions import require_supported_flower
from fl.system.logs import log_stream
from fl.system.machine import portable
from fl.system.processes.supervision import Group, interrupt_on_signals
from server.home import choose
from server.processes import discovery

TICK_S = 0.2
LOGS = ("auto", "human", "json")

_Home = Annotated[
    Path | None, typer.Option("--home", help="The centre's state directory. [dim]default: .fedfleet/server[/]")
]
Log = Annotated[
    str,
    typer.Option("--log", metavar="FORM", help="human, json, or auto: FEDFLEET_LOG_FORMAT, else human on a terminal."),
]


def up(home: _Home = None, log: Log = "auto", as_json: AsJson = False) -> None:
    """Run the centre until Ctrl-C.

    Starts SuperLink on loopback, its executor, the gateway and the control plane. A process that exits is restarted
    on its own. All logs go to stderr, or to stdout if FEDFLEET_LOG_FORMAT is set to text or json. Submit runs from
    another terminal with fl run start FILE.toml --home DIR. Sites enrol with a join token from fl server site invite.
    Needs Linux.
    """
    portable.require_linux("fl server up")
    from server.processes import supervisor
    from server.processes.standby import Standby
    from server.revision import REVISION, revision_lock
    from server.settings.control_plane import ControlPlaneConfig

    if log not in LOGS:
        raise unknown("value of --log", log, LOGS)
    from_environment = log_stream.requested_format()
    form = from_environment if log == "auto" else log
    stream = sys.stdout if from_environment and not as_json else sys.stderr  # --json prints its result on stdout
    is_json = form == "json" or not (form or (stream and stream.isatty()))
    with (
        log_stream.open_log(stream, as_json=is_json, logs_errors=form == "json" and not as_json) as combined_log,
        interrupt_on_signals(),
        contextlib.ExitStack() as stack,
    ):
        require_supported_flower()
        where = choose(home)
        combined_log.state_dir = where.root
        config = ControlPlaneConfig.of(where.config())  # validate everything before any process starts
        for recipient in config.notify:
            recipient.check_secret()
        lock = discovery.acquire_lock(where.path / "lock", hint="another fl server up is using this state directory")
        stack.callback(lock.release)
        stack.enter_context(revision_lock(where.path, REVISION))
        group = stack.enter_context(Group(grace_s=discovery.GRACE_S, hold=[lock.fileno()]))
        group.erase(where.path / discovery.FEDERATION)
        combined_log.say(f"starting SuperLink and gateway in {where.path}")
        for part, path in supervisor.logs(where).items():
            combined_log.follow(part, path)
        where.runs.mkdir(exist_ok=True)
        supervisor.start(group, where, say=combined_log.say, with_control_plane=True)
        facts = discovery.write_facts(where.path, where.reach()[0], where)
        facts["control"] = supervisor.wait_for_control_plane(group, where, say=combined_log.say)
        combined_log.say(f"the control plane is at {facts['control']}")
        if as_json:
            console.print_json(facts)
        combined_log.say(f"sites reach it at {', '.join(config.server.addresses)}; press Ctrl-C to stop")
        executor = supervisor.ExecutorWatch(group)
        standby = stack.enter_context(Standby(group, where, config.control.standby_after_s, combined_log.say))
        try:
            while True:
                for line in group.poll() + executor.look():
                    combined_log.say(line, level="warning")
                combined_log.poll()
                standby.wait(TICK_S)
        except KeyboardInterrupt:
            combined_log.poll()
            combined_log.say("stopping all processes")
