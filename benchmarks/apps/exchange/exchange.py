"""ServerApp for ``large_exchange``: times training phases with a large model."""

import contextlib
import json
import os
import time
from pathlib import Path

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from fl.arrays import ArrayFile, write_arrays
from fl.flower.grid.grid_sites import GridSites
from fl.journal.spool import spool
from fl.protocol.port import Request

app = ServerApp()
TICKS = os.sysconf("SC_CLK_TCK")


@app.main()
def main(grid: Grid, context: Context) -> None:
    config = context.run_config
    home, out = str(config["home"]), Path(str(config["out"]))
    task = {"name": "digits", "network": "cnn", "hidden": int(config["hidden"])}
    digests = {}
    sites = GridSites(grid, task, {"epochs": 1, "max_batches": 1}, digest_of=digests.get)
    while len(names := sites.online()) < int(config["sites"]):
        time.sleep(0.2)
    sites.ask(names[:1], Request(phase="initialise", round=0, attempt=1, seed=1), None)
    path = out.with_name("model.safetensors")
    for reply in _replies(sites, 1):
        spool(path, reply.arrays, None)
    found = {"bytes": path.stat().st_size, "phases": []}
    for number in range(int(config["phases"]) + 1):
        with ArrayFile(path) as before:  # a new model each time, to bypass the sites' cache
            path = path.with_name(f"model-{number}.safetensors")
            digests[path] = write_arrays(path, before.layout, [before.vector_P * 0.99])
        cpu, began = _cpu_s(home), time.monotonic()
        with ArrayFile(path) as model:
            sites.ask(names, Request(phase="train", round=number + 1, attempt=1, seed=number, cohort=len(names)), model)
            for reply in _replies(sites, len(names)):
                update_path = out.with_name(f"{reply.site}.safetensors")
                reply.arrays.move_to(update_path)
                found["task_bytes"] = reply.report["peak_memory_bytes"]
        took_s, after = time.monotonic() - began, _cpu_s(home)
        for site in names:  # as a run does after committing a round
            out.with_name(f"{site}.safetensors").unlink()
        if number:  # the first phase is a warm-up
            found["phases"].append({"s": took_s, **{name: after[name] - cpu[name] for name in after}})
    out.with_suffix(".part").write_text(json.dumps(found))
    out.with_suffix(".part").rename(out)


def _replies(sites: GridSites, number: int):
    while number:
        for reply in sites.replies(5.0):
            assert reply.failure is None, reply.failure
            number -= 1
            yield reply


def _cpu_s(home: str) -> dict[str, float]:
    """Return the CPU seconds used so far by the whole federation and by its gateway."""
    found = {"cpu_s": 0.0, "gateway_cpu_s": 0.0}
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            argv = (entry / "cmdline").read_bytes()
            if home.encode() in argv + (entry / "environ").read_bytes():
                times = (entry / "stat").read_text().rpartition(")")[2].split()[11:15]
                spent_s = sum(map(int, times)) / TICKS
                found["cpu_s"] += spent_s
                found["gateway_cpu_s"] += spent_s if b"server\0gateway" in argv else 0.0
    return found
