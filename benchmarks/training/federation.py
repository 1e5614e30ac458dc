"""The workload on a centre and three sites, whose tasks run on the host or in GPU pods."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from benchmarks.network.deployment import Deployment, commits_of, deployment
from benchmarks.support.processes import descendants
from benchmarks.support.report import Sample
from benchmarks.training.photos import APP, BATCH_SIZE, SITES, Workload
from fl.system.machine.cgroup import read_counters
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
        is_script: bool = False,
        on_sample: Callable[[int], None] = lambda _: None,
    ) -> Sample:
        """Run the workload, and return the times between its commits. ``on_sample`` gets their number regularly."""
        self.pods.created.clear()
        config = self._write_project(is_secure=is_secure, is_script=is_script)
        journal = self.centre.complete(config, on_sample)
        return Sample(np.diff([record.clock_s for record in commits_of(journal, self.sites)]))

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

    def _write_project(self, *, is_secure: bool, is_script: bool) -> dict[str, Any]:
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
        if is_secure:
            config["secagg"] = {}
        return config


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
