"""A server on disks of given sizes: run in a mount namespace of its own by ``test_storage``.

Usage: full_disk.py DIRECTORY SIZE_KIB…. Mounts a tmpfs below DIRECTORY for each size, runs until it is full, then frees
space and resumes. Prints one JSON line per size, up to the first size that is enough.
"""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
from pathlib import Path

from fl.errors import StorageError
from fl.journal.checkpoint import StreamingAggregator, model_path
from fl.journal.event_log import Journal, load_state, read
from fl.strategies import registry
from fl.workflows.training import Engine
from tests.support.rounds.simulator import SiteSimulator, federation, run_config


def serve(directory: Path) -> str | None:
    sites, config = SiteSimulator(federation(3)), run_config(rounds=3)
    try:
        if not directory.exists():
            Journal.create(directory, config.to_dict(), clock=sites.time.clock).close()
        with Journal(directory, clock=sites.time.clock) as journal:
            Engine(journal, config, sites, StreamingAggregator(registry.create("fedadam", {}))).run()
    except StorageError as err:
        return err.message
    return None


def fill(mount: Path, size_kib: int) -> bool:
    """Run on a disk of that size; returns whether it was enough."""
    mount.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_kib}k", "none", str(mount)], check=True)
    run = mount / "run"
    full = serve(run)
    events = len(read(run)) if (run / "events.jsonl").exists() else 0
    committed = load_state(run).committed_rounds if events else 0
    parts = [str(path) for path in mount.rglob("*.part")]
    subprocess.run(["mount", "-o", "remount,size=8m", str(mount)], check=True)
    again = serve(run) if events else "not begun"
    model = model_path(run, 3)
    print(
        json.dumps(
            {
                "full": full,
                "committed": committed,
                "parts": parts,
                "again": again,
                "model": hashlib.sha256(model.read_bytes()).hexdigest() if model.exists() else None,
            }
        )
    )
    return full is None


if __name__ == "__main__":
    for size in sys.argv[2:]:
        if fill(Path(sys.argv[1]) / size, int(size)):
            break
