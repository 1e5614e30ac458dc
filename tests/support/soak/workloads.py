"""The runs that share the sites. Each workload repeats one run, whose first, undisturbed execution is the twin."""

import contextlib
import json
from pathlib import Path

import numpy as np

from fl.errors import StorageError, UnreachableError
from tests.support.policies import OPEN
from tests.support.soak.schedule import BURST_SIZE, SITES

APP = Path(__file__).parents[2] / "e2e" / "apps" / "retrying"
SCRIPT = Path(__file__).with_name("train.py")
ROUNDS = 4
EPSILON = 4.0
TABLE = {"columns": ["a", "b"], "target": "ill", "classes": [0, 1]}
# A result is reproducible only with all sites, and each fault of a burst can cost an attempt.
ALL_SITES = {"sites": list(SITES), "min_online": len(SITES), "attempts": BURST_SIZE + 1}
TRAINING = {
    "run": {"rounds": ROUNDS, "seed": 1},
    "task": {"name": "tabular", "hidden": [], "scale": {"a": [0, 1], "b": [0, 1]}, **TABLE},
    "training": {"learning_rate": 0.02},
    "strategy": {"name": "fedavg"},
    "round": {**ALL_SITES, "quorum": 1.0},
}
PRIVACY = {"epsilon": EPSILON, "clip": 0.5, "spare_rounds": BURST_SIZE * ROUNDS}
RUN_FILES = {
    "plain": {**TRAINING, "strategy": {"name": "fedadam"}, "secagg": False},
    # One batch, because an attempt that was interrupted during unmasking is repeated with a new seed.
    "secure": {**TRAINING, "training": {"learning_rate": 0.5, "batch_size": 1000}},
    "private": {**TRAINING, "privacy": {**PRIVACY, "max_dropouts": 0}},
    "private-local": {**TRAINING, "privacy": {**PRIVACY, "mode": "local"}, "secagg": False},
    "analysis": {"task": {"name": "glm", **TABLE}, "round": ALL_SITES},
    "script": {
        "run": {"rounds": ROUNDS, "site_state": True},
        "task": {"name": SCRIPT.name, "arguments": "{data}"},
        "round": TRAINING["round"],
        "baseline": {},
    },
}
KINDS = (*RUN_FILES, "app")


def prepare_site(home):
    """Give a site its own table, and a policy that admits all workloads."""
    number = SITES.index(home.name)
    generator = np.random.default_rng(number)
    features = generator.normal(number / 2, 1, (200 + 50 * number, 2))
    is_ill = features @ [1, -1] > generator.logistic(size=len(features))
    (home / "data").mkdir()
    rows = np.column_stack([features, is_ill])
    np.savetxt(home / "data" / "table.csv", rows, ["%.5f", "%.5f", "%d"], ",", header="a,b,ill", comments="")
    (home / "policy.toml").write_text(OPEN)


def read_lines(path):
    """Parse the complete lines of a JSON Lines file, without the product's readers."""
    return [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]


def events_of(journal, *names):
    return [event for event in read_lines(journal / "events.jsonl") if event["event"] in names]


def final_events(journal):
    """Return the run's ends, except for pauses."""
    return [event for event in events_of(journal, "run_ended") if event["status"] != "stopped"]


class Workload:
    def __init__(self, kind, federation):
        self.kind = kind
        self.journals = []
        self._federation = federation

    def submit_if_idle(self):
        """Submit the next run. If the centre is unavailable, the next call repeats the request."""
        if not self.is_idle():
            return
        key = f"{self.kind}-{len(self.journals)}"
        with contextlib.suppress(UnreachableError, StorageError), self._federation.client() as client:
            if self.kind == "app":
                name = client.start_app(APP, {"rounds": ROUNDS}, idempotency_key=key)
            else:
                config = dict(RUN_FILES[self.kind])
                config["run"] = {**config.get("run", {}), "name": key}
                name = client.start_run(config=config, beside=str(SCRIPT.parent), idempotency_key=key)
            self.journals.append(self._federation.home.runs / name)

    def is_idle(self):
        return not self.journals or bool(final_events(self.journals[-1]))

    def is_active(self):
        """Whether a run has begun to work with the sites, and has not ended."""
        return not self.is_idle() and bool(events_of(self.journals[-1], "round_opened", "sum_recorded"))

    def progress(self):
        """Return a value that grows with each round, sum and end of a run."""
        journals = list(self.journals)
        steps = events_of(journals[-1], "round_committed", "sum_recorded", "run_ended")
        if not steps and len(journals) > 1:  # a submission is not progress
            journals.pop()
            steps = events_of(journals[-1], "round_committed", "sum_recorded", "run_ended")
        return len(journals), len(steps)

    def serverapp(self):
        """Return the PID of the current run's latest ServerApp, if it has had one."""
        starts = events_of(self.journals[-1], "run_started")
        return starts[-1]["pid"] if starts else None
