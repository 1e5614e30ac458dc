"""Operations that enable and disable a systemd timer.

They do not reload systemd, because that can take the GPUs from running pods (NVIDIA/nvidia-container-toolkit#48).
systemd loads a new unit when it is first started.
"""

from __future__ import annotations

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.facts.release import InstalledParts
from edge.fleet.facts.system import FileOf
from edge.fleet.operations.command import Commands, command, read_fact

DIRECTORY = "/etc/systemd/system"


@operation()
def enabled(timer: str) -> Commands:
    """Enable and start a timer once, so that the host's owner can disable it."""
    if timer in read_fact(InstalledParts):
        host.noop(f"{timer} was enabled")
        return
    steps = [
        f"systemctl enable --no-reload {timer}",
        f"systemctl restart {timer}",
        f"mkdir -p {tools.INSTALLED}",
        f"touch {tools.INSTALLED}/{timer}",
    ]
    yield command(" && ".join(steps), timeout_s=60)


@operation()
def disabled(timer: str) -> Commands:
    """Stop and disable a timer, if it exists."""
    if read_fact(FileOf, path=f"{DIRECTORY}/{timer}") is None:
        host.noop(f"{timer} is not there")
        return
    steps = [
        f"rm -f {tools.INSTALLED}/{timer}",
        f"systemctl stop {timer}",
        f"systemctl disable --no-reload {timer}",
    ]
    yield command(" && ".join(steps), timeout_s=60)
