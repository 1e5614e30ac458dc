"""The memory and the disk that a script with a large model needs at one site on a host, with the default limits.

python -m benchmarks.large_script [--quick] [--json]

The script trains 302 million parameters with AdamW for two rounds; with ``--quick``, 19 million. The baseline is the
same script alone. Memory is the anonymous memory of all the site's processes, and disk is its whole state directory.
Both are sampled five times a second. It needs 12 GB of memory and 15 GB of disk.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

from benchmarks.support.report import Row, main
from fl.commands.init import copy_script_module
from fl.journal.event_log import load_state
from tests.support.real_centre import RealCentre

GIB = 1 << 30
SAMPLE_S = 0.2

SCRIPT = """\
import torch
from fedfleet_script import rounds

model = torch.nn.Sequential(*(torch.nn.Linear({width}, {width}, bias=False) for _ in range(18)))
optimiser = torch.optim.AdamW(model.parameters(), fused=True)
for epoch in rounds(model, examples=100, keep=[optimiser], alone=2):
    for step in range(2):
        optimiser.zero_grad()
        model(torch.randn(2, {width})).square().mean().backward()
        optimiser.step()
"""
RUN = 'secagg = false\nrun = { rounds = 2 }\ntask = { name = "train.py" }\nround = { min_online = 1 }\n'


def _memory_bytes(pid: int) -> int:
    total = 0
    with contextlib.suppress(psutil.Error):
        for process in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True)):
            with contextlib.suppress(psutil.Error):
                memory = process.memory_info()
                total += memory.rss - memory.shared
    return total


def _disk_bytes(directory: Path) -> int:
    return int(subprocess.run(["du", "-sB1", directory], capture_output=True, text=True).stdout.split()[0])


def _peaks(is_done: Callable[[], object], *readers: Callable[[], int]) -> list[float]:
    peaks = [0] * len(readers)
    while not is_done():
        peaks = [max(peak, read()) for peak, read in zip(peaks, readers, strict=True)]
        time.sleep(SAMPLE_S)
    return [peak / GIB for peak in peaks]


def large_script(quick: bool) -> Iterator[Row]:
    """Peak memory and disk of the site."""
    width = 1024 if quick else 4096
    model_gib = 18 * width * width * 4 / GIB
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        project = Path(name, "project")
        project.mkdir()
        (project / "train.py").write_text(SCRIPT.format(width=width))
        (project / "run.toml").write_text(RUN)
        copy_script_module(project)
        with subprocess.Popen([sys.executable, "train.py"], cwd=project) as alone:
            (alone_gib,) = _peaks(lambda: alone.poll() is not None, lambda: _memory_bytes(alone.pid))

        centre = RealCentre(Path(name), sites=1)
        stack.callback(centre.end)
        start = [sys.executable, "-m", "fl.cli", "run", "start", project / "run.toml", "--detach", "--json"]
        started = subprocess.run([*start, "--home", centre.home.path], check=True, stdout=subprocess.PIPE)
        journal = Path(json.loads(started.stdout)["journal"])
        centre.wait((journal / "events.jsonl").exists, "the run's start")
        site = centre.sites.children["site-1"].process.pid
        readers = (lambda: _memory_bytes(site), lambda: _disk_bytes(Path(name, "site-1")))
        memory_gib, disk_gib = _peaks(lambda: load_state(journal).ended, *readers)
        state = load_state(journal)
        assert state.status == "completed", state.ended
    yield Row("site_memory", memory_gib, "GiB", f"{alone_gib:.1f} for the script alone", "–", "–", True)
    yield Row("site_disk", disk_gib, "GiB", f"{model_gib:.1f} for the model, and twice that for AdamW", "–", "–", True)


if __name__ == "__main__":
    main(str(__doc__), [large_script])
