"""``fl server up``: supervises the centre's processes in the foreground until Ctrl-C."""

from __future__ import annotations

import contextlib
import sys
import time
from typing import Annotated

import typer

from fl import console
from fl.config import unknown
from fl.errors import FLError
from fl.system.processes import Group, interrupt_on_signals
from server.commands.server import AsJson, HomeOption
from server.home import choose
from server.processes import discovery
from server.processes.combined_log import CombinedLog

app = typer.Typer()

TICK_S = 0.2
LOGS = ("auto", "human", "json")

Log = Annotated[
    str, typer.Option("--log", metavar="FORM", help="human, json (one object per line), or auto: human on a terminal.")
]


@app.command()
def up(home: HomeOption = None, log: Log = "auto", as_json: AsJson = False) -> None:
    """Run the centre until Ctrl-C.

    Starts SuperLink on loopback, its executor, the gateway and the control plane. A process that exits is restarted
    on its own, and all logs go to stderr. Submit runs from another terminal with fl run start FILE.toml --home DIR.
    Sites enrol with a join token from fl site add.
    """
    from server.processes import supervisor
    from server.settings.control_plane import ControlPlaneConfig

    if log not in LOGS:
        raise unknown("value of --log", log, LOGS)
    where = choose(home)
    config = ControlPlaneConfig.of(where.config())  # validate everything before any process starts
    for recipient in config.notify:
        recipient.check_secret()
    combined_log = CombinedLog(_write, as_json=log == "json" or (log == "auto" and not sys.stderr.isatty()))
    with interrupt_on_signals(), contextlib.ExitStack() as stack:
        lock = discovery.acquire_lock(where.path / "lock", hint="another fl server up is using this state directory")
        stack.callback(lock.release)
        group = stack.enter_context(Group(grace_s=discovery.GRACE_S, hold=[lock.fileno()]))
        group.erase(where.path / discovery.FEDERATION)
        combined_log.say(f"starting SuperLink and gateway in {where.path}")
        for part, path in supervisor.logs(where).items():
            combined_log.follow(part, path)
        control = stack.enter_context(supervisor.start(group, where, say=combined_log.say))
        where.runs.mkdir(exist_ok=True)
        facts = discovery.write_facts(where.path, control.address, where)
        supervisor.start_control_plane(group, where)
        facts["control"] = supervisor.wait_for_control_plane(group, where, say=combined_log.say)
        combined_log.say(f"the control plane is at {facts['control']}")
        if as_json:
            console.print_json(facts)
        combined_log.say(f"sites reach it at {', '.join(config.server.addresses)}; press Ctrl-C to stop")
        executor = supervisor.ExecutorWatch(group, control)
        try:
            while True:
                for line in group.poll() + executor.look():
                    combined_log.say(line, level="warning")
                combined_log.poll()
                time.sleep(TICK_S)
        except KeyboardInterrupt:
            combined_log.poll()
            combined_log.say("stopping all processes")
        except FLError:
            combined_log.poll()
            raise


def _write(line: str) -> None:
    console.err.print(line, markup=False, soft_wrap=True)
