"""The operation that removes the fleet's own state from a host."""

from __future__ import annotations

from pathlib import PurePosixPath

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import smoke_data, tools
from edge.fleet.facts.system import FileOf
from edge.fleet.operations import gpu, gpu_test, k3s, owner_files
from edge.fleet.operations.command import Commands, command, read_fact

_DIGEST = "?" * 64
_STATE = (
    tools.INSTALLED,
    f"{tools.BLOBS}/{_DIGEST}",
    f"{tools.BLOBS}/{_DIGEST}.part",
    *(f"{tools.BUNDLE}/{name}" for name in ("bundle.json", "new.json", "new.sig", "new.signers")),
    k3s.APPLIED,
    gpu.RUNTIME_MARKER,
    gpu_test.MARKER,
    owner_files.WRITTEN,
    # Left by interrupted commands.
    f"{tools.HOME}/import.??????",
    f"{tools.HOME}/{_DIGEST}.snap",
    f"{tools.HOME}/[0-9][0-9].deb",
)


@operation()
def removed() -> Commands:
    """Delete the fleet's files by name, because its directories can also hold a site's data or a centre's state."""
    if read_fact(FileOf, path=tools.HOME) is None:
        host.noop(f"{tools.HOME} is not there")
        return
    editable = [tools.SIGNERS, f"{tools.PROGRAMS}/helm", smoke_data.FILE]
    values = "values-*.yaml"
    directories = f"{tools.BLOBS} {tools.BUNDLE} {tools.PROGRAMS} {tools.HOME} {PurePosixPath(tools.SIGNERS).parent}"
    steps = [
        owner_files.keep(editable),
        owner_files.keep([f"{tools.HOME}/"], only=["-maxdepth", "1", "-name", values]),
        f"rm -f {' '.join(editable)} {tools.HOME}/{values}",
        f"rm -rf {' '.join(_STATE)}",
        f"{{ rmdir {smoke_data.DIRECTORY} {directories} 2>/dev/null || true; }}",
    ]
    yield command(" && ".join(steps), timeout_s=120)
