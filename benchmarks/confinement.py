"""What the confinement of custom code adds to a round.

python -m benchmarks.confinement [--quick] [--json]

Three sites on this host train a script with a loader worker in masked rounds. Confined runs alternate with runs under
``apps.confinement = "off"``. A run's first two rounds, in which the script starts, do not count.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.support.report import Row, Sample, main
from fl.commands.init import copy_script_module
from fl.journal.event_log import load_state, read
from fl.journal.events import RoundCommitted
from tests.support.policies import OPEN, UNCONFINED, opened
from tests.support.real_centre import RealCentre

MAX_RATIO = 1.02
SITES = 3

SCRIPT = """\
import torch
from fedfleet_script import rounds

rows = torch.utils.data.TensorDataset(torch.randn(8192, 256), torch.randint(10, (8192,)))
loader = torch.utils.data.DataLoader(rows, 256, shuffle=True, num_workers=1)
model = torch.nn.Sequential(torch.nn.Linear(256, 2048), torch.nn.ReLU(), torch.nn.Linear(2048, 10))
optimiser = torch.optim.AdamW(model.parameters())
for epoch in rounds(model, examples=len(rows), keep=[optimiser]):
    for inputs, labels in loader:
        optimiser.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        optimiser.step()
"""
RUN = 'secagg = {}\nrun = { rounds = 12 }\ntask = { name = "train.py" }\nround = { min_online = 3 }\n'


def _round_times_s(centre: RealCentre, project: Path, policy: str) -> list[float]:
    for number in range(1, SITES + 1):
        (centre.folder / f"site-{number}" / "policy.toml").write_text(policy)
    start = [sys.executable, "-m", "fl.cli", "run", "start", project / "run.toml", "--detach", "--json"]
    started = subprocess.run([*start, "--home", centre.home.path], check=True, stdout=subprocess.PIPE)
    journal = Path(json.loads(started.stdout)["journal"])
    centre.wait(lambda: (journal / "events.jsonl").exists() and load_state(journal).ended, "the run")
    assert load_state(journal).status == "completed", load_state(journal).ended
    ends_s = [record.clock_s for record in read(journal) if isinstance(record.event, RoundCommitted)]
    return [later - earlier for earlier, later in itertools.pairwise(ends_s[1:])]


def confined_round(quick: bool) -> Iterator[Row]:
    """A masked round of a script."""
    confined = Sample()
    unconfined = Sample()
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        project = Path(name, "project")
        project.mkdir()
        (project / "train.py").write_text(SCRIPT)
        (project / "run.toml").write_text(RUN)
        copy_script_module(project)
        centre = RealCentre(Path(name), sites=SITES)
        stack.callback(centre.end)
        for _ in range(1 if quick else 3):
            confined += _round_times_s(centre, project, OPEN)
            unconfined += _round_times_s(centre, project, opened(UNCONFINED))
    is_met = confined.median <= MAX_RATIO * unconfined.median
    yield Row("confined_round", confined.median, "s", f"{unconfined} unconfined", "–", "at most 2 % more", is_met)


if __name__ == "__main__":
    main(str(__doc__), [confined_round])
