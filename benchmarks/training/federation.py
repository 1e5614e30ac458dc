"""The workload on a centre and three sites, whose tasks run on the host or in GPU pods."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shutil
import statistics
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import tomli_w

from benchmarks.network.deployment import Deployment, deployment
from benchmarks.support.processes import descendants
from benchmarks.training.photos import APP, BATCH_SIZE, SITES, Workload
from fl.journal import events
from fl.journal.event_log import EVENTS, read
from fl.journal.state import Record
from fl.system._cgroup import read_counters
from tests.support.local_pods import LocalPods

GPU = "nvidia.com/gpu"
SHARED_GPU = {"limits": {GPU: "1", "memory": "4Gi"}}
DEDICATED_GPU = SHARED_GPU | {"idle_s": 600}


@dataclasses.dataclass(frozen=True)
class Federation:
    """A running federation."""

    centre: Deployment
    pods: LocalPods
    work: Workload
    sites: int

    def round_s(
        self,
        *,
        is_secure: bool,
        is_kept: bool,
        is_script: bool = False,
        on_sample: Callable[[int], None] = lambda _: None,
    ) -> float:
        """Run the workload, and return the median time between two commits.

        ``on_sample`` is called twice a second with the number of committed rounds.
        """
        centre = self.centre
        self.pods.created.clear()
        earlier = set(centre.home.runs.glob(f"*/{EVENTS}"))
        run_file = self._write_project(is_secure=is_secure, is_kept=is_kept, is_script=is_script)
        if centre.submit(str(run_file), "--detach").wait():
            raise RuntimeError("the centre refused the run")
        centre.wait(lambda: set(centre.home.runs.glob(f"*/{EVENTS}")) != earlier, "the run's start")
        (journal,) = set(centre.home.runs.glob(f"*/{EVENTS}")) - earlier

        def has_ended() -> bool:
            lines = journal.read_bytes()
            on_sample(lines.count(b'"round_committed"'))
            return b'"run_ended"' in lines

        centre.wait(has_ended, "the run", 0.5)
        records = list(read(journal.parent))
        self._check(records)
        commits_s = [record.clock_s for record in records if isinstance(record.event, events.RoundCommitted)]
        return float(statistics.median(np.diff(commits_s)))

    def gpu_pods(self) -> int:
        """Return the most GPU pods that one site has started for the last run."""
        sites = [
            pod["metadata"]["namespace"]
            for pod in self.pods.created
            if GPU in pod["spec"]["containers"][0]["resources"]["limits"]
        ]
        return max(map(sites.count, SITES))

    def site_mib(self) -> float:
        """Return the PSS of all of the first site's processes."""
        site = self.centre.group.children[SITES[0]].process.pid
        rollups = (read_counters(Path(f"/proc/{pid}/smaps_rollup")) for pid in (site, *descendants(site)))
        return sum(rollup.get("Pss", 0) for rollup in rollups) / 2**20

    def _write_project(self, *, is_secure: bool, is_kept: bool, is_script: bool) -> Path:
        directory = self.centre.directory
        shutil.copyfile(APP / "task.py", directory / "photo_task.py")
        shutil.copyfile(APP / "workload.py", directory / "workload.py")
        config: dict[str, Any] = {
            "run": {"name": "photos", "rounds": self.work.rounds},
            "task": {"name": "photo_task:PhotoTask", "wait_s": self.work.wait_s},
            "code": {"requirements": ["lightning"]},
            "round": {"min_online": self.sites},
            "training": {"learning_rate": 0.01, "batch_size": BATCH_SIZE},
        }
        if is_script:
            shutil.copyfile(APP / "script.py", directory / "train.py")
            config["task"] = {"name": "train.py", "arguments": f"{{data}} {self.work.wait_s}"}
            del config["training"]
        if is_kept:
            config["run"]["keep_loaded"] = True
        if is_secure:
            config["secagg"] = {}
        (directory / "run.toml").write_text(tomli_w.dumps(config))
        return directory / "run.toml"

    def _check(self, records: list[Record]) -> None:
        """Raise unless every site has trained in every round, and every round was evaluated."""
        found = [record.event for record in records]
        failed = [event for event in found if isinstance(event, events.ReplyFailed)]
        survivors = [len(event.survivors) for event in found if isinstance(event, events.RoundClosed)]
        evaluations = sum(isinstance(event, events.Evaluated) for event in found)
        if failed or survivors != [self.sites] * self.work.rounds or evaluations != self.work.rounds:
            raise RuntimeError(f"{survivors} sites trained, with {evaluations} evaluations: {failed[:3] or found[-1]}")


@contextlib.contextmanager
def federation(
    work: Workload, pod_settings: dict[str, Any] | None = None, *, sites: int = len(SITES)
) -> Iterator[Federation]:
    """Start a federation. With ``pod_settings``, the sites run their tasks in pods."""
    with (
        deployment() as centre,
        contextlib.closing(LocalPods(centre.directory / "pods")) as pods,
        mock.patch.dict(os.environ, KUBECONFIG=str(pods.kubeconfig)),
    ):

        def settings_of(home: Path) -> dict[str, Any]:
            settings = {"data_dir": str(work.folder / home.name)}
            if pod_settings is not None:
                settings["pods"] = pods.config_for(home, **pod_settings)
            return settings

        centre.start_with_sites(sites, settings_of)
        yield Federation(centre, pods, work, sites)
