"""Runs fedfleet's ServerApp for ``server_memory``, and writes its idle and peak memory beside the journal."""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from flwr.app import Context, RecordDict

from fl.flower import server_app
from fl.flower.grid.direct_grid import DirectGrid
from fl.flower.grid.gateway_client import GatewayClient
from fl.flower.wire import messages
from tests.support.answering_gateway import RUN


def resident_bytes(key: str) -> int:
    line = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(key))
    return int(line.split()[1]) * 1024


def main(socket: str, journal: str, sites: str) -> None:
    nodes = [SimpleNamespace(node_id=node, name=f"site-{node}") for node in range(2, int(sites) + 2)]
    superlink: Any = SimpleNamespace(run=SimpleNamespace(run_id=RUN), get_nodes=lambda: nodes, pull_messages=list)
    with messages.identity(RUN, 1), contextlib.closing(DirectGrid(superlink, GatewayClient(Path(socket)))) as grid:
        Path("/proc/self/clear_refs").write_text("5")  # reset the peak
        idle = resident_bytes("VmRSS")
        server_app.main(grid, Context(RUN, 1, {}, RecordDict(), {"journal": journal}))
        peak = resident_bytes("VmHWM")
    Path(journal).with_name("memory.json").write_text(json.dumps({"idle": idle, "peak": peak}))


if __name__ == "__main__":
    main(*sys.argv[1:])
