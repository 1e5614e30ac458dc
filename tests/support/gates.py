"""Hold or pace a run file's training at a site, so that a test acts at a known point however fast rounds are."""

import json
import shutil
from pathlib import Path

import tomli_w
from safetensors.numpy import save_file

from fl.journal.event_log import load_state
from fl.system.files import write_atomic
from fl.tasks import create
from fl.tasks.trainer.loop import initial_arrays
from tests.support.policies import UNCONFINED, merged
from tests.support.up import fl


class Gate:
    """Counts a site's trainings from now on, and holds each one beyond ``limit``."""

    def __init__(self, site_home, limit=None):
        self._folder = site_home / "gate"
        shutil.rmtree(self._folder, ignore_errors=True)
        self._folder.mkdir()
        policy = site_home / "policy.toml"
        if policy.exists() and UNCONFINED.removeprefix("apps.") not in (text := policy.read_text()):
            write_atomic(policy, merged(text, UNCONFINED))  # the task writes to the gate
        self.allow(limit)
        self.pace(0.0)

    def pace(self, pause_s):
        """Delay each training, so that an endless run leaves the CPU to what the test is waiting for."""
        write_atomic(self._folder / "pause", str(pause_s))

    def allow(self, limit=None):
        """Let this many trainings pass in total; by default all."""
        self._limit = 10**9 if limit is None else limit
        write_atomic(self._folder / "limit", str(self._limit))

    @property
    def passed(self):
        return len(list(self._folder.glob("passed-*")))

    def is_holding(self):
        return (self._folder / f"reached-{self._limit + 1}").exists()

    def reach(self, journal, number):
        """Let the trainings of earlier rounds pass, and return whether this round's is being held. Call repeatedly."""
        if not self.is_holding():  # checked before the journal, which has a round's commit before the next one starts
            assert load_state(journal).status != "failed", load_state(journal).ended
            return False
        if load_state(journal).committed_rounds >= number - 1:
            return True
        self.allow(self._limit + 1)
        return False


def gates_of(parent, limit=None):
    """Put a gate at each site in a directory, and return them by name."""
    return {path.parent.name: Gate(path.parent, limit) for path in sorted(parent.glob("site-*/data"))}


def pace(gates, pause_s):
    """Delay each training at all these gates."""
    for gate in gates.values():
        gate.pace(pause_s)


def write_run_file(folder, config):
    """Write a run file that trains like ``config``, whose task must be ``digits``, but passes the gates."""
    shutil.copy(Path(__file__).with_name("gated_task.py"), folder)
    task = {**config["task"], "name": "gated_task:Gated"}
    run = {"keep_loaded": False, "trial": False, **config.get("run", {})}  # the gate is in the reader
    if "privacy" in config and config.get("secagg") is False:  # no site may then send the model of custom code
        options = {key: value for key, value in task.items() if key != "name"}
        run["initial_model"] = str(folder / "initial.safetensors")
        save_file(initial_arrays(create("digits", options), 1), run["initial_model"])
    (folder / "run.toml").write_text(tomli_w.dumps({**config, "task": task, "run": run}))
    return folder / "run.toml"


def start(home, folder, config, *options):
    """Start such a run without waiting for it, and return its journal."""
    done = fl("run", "start", write_run_file(folder, config), "--detach", "--json", *options, home=home)
    assert done.returncode == 0, done.stderr
    return Path(json.loads(done.stdout)["journal"])
