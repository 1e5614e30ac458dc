"""Right-sizing: the requests of the tabular example's task pods, and whether the pods fit into them.

python -m benchmarks.sizing [--quick] [--json] [NAME …]

A real centre and real sites run ``examples/tabular/run.toml``. One site has ``auto_size`` and the default requests.
Its pods are processes that run the real agent, behind a local API server. Each is in a memory cgroup whose hard limit
is the pod's *request*, which is stricter than Kubernetes. Cgroups usually need root; without them, the agent adds up
the memory of its processes, and out-of-memory kills are not measured.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import tomli_w
from kubernetes.utils import parse_quantity

from benchmarks.support.report import Row, main
from edge.home import Home
from edge.status import pod_usage
from fl.journal.event_log import load_state
from server.local import shards
from tests.support import cgroups
from tests.support.local_pods import LocalPods
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import fl

EXAMPLE = Path(__file__).resolve().parents[1] / "examples" / "tabular"
SITES = ("site-1", "site-2", "site-3")
MIB = 1024 * 1024


def _request_mib(pod: dict[str, Any]) -> int:
    return int(parse_quantity(pod["spec"]["containers"][0]["resources"]["requests"]["memory"])) // MIB


class _LimitedPods(LocalPods):
    """Runs each pod with its memory request as a hard limit."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.cgroups: list[cgroups.MemoryCgroup] = []

    def command(self, name: str, argv: list[str]) -> list[str]:
        if not cgroups.available():
            return argv
        self.cgroups.append(cgroups.MemoryCgroup(_request_mib(self.pods[name]) * MIB))
        return self.cgroups[-1].command(argv)

    def close(self) -> None:
        super().close()
        for cgroup in self.cgroups:
            cgroup.close()


def tabular(quick: bool) -> Iterator[Row]:
    """Run the example with plain and with secure aggregation, for enough rounds that a pod is replaced."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fl-sizing-")))
        pods = stack.enter_context(contextlib.closing(_LimitedPods(folder / "pods")))
        stack.enter_context(mock.patch.dict(os.environ, KUBECONFIG=str(pods.kubeconfig)))
        centre = RealCentre(folder, sites=0)
        stack.callback(centre.end)
        config = tomllib.loads((shutil.copytree(EXAMPLE, folder / "example") / "run.toml").read_text())
        _start_sites(centre, pods, config["task"])
        config["round"] = {"min_online": len(SITES), "quorum": len(SITES)}
        yield from _measure("tabular", centre, pods, config | {"run": {"rounds": 60}, "secagg": False})
        if not quick:
            secure = {"run": {"rounds": 30}, "secagg": {"clip": 4.0, "weight_cap": 200}}
            yield from _measure("tabular, secure aggregation", centre, pods, config | secure)


def _start_sites(centre: RealCentre, pods: LocalPods, task: dict[str, Any]) -> None:
    directories = [centre.folder / site / "data" for site in SITES]
    for directory in directories:
        directory.mkdir(parents=True)
    options = {key: task[key] for key in ("target", "columns", "classes")}
    shards.write(shards.ShardsConfig(task="tabular", options=options, source=EXAMPLE / "tumours.csv"), directories)
    centre.start_site(SITES[0], pods=pods.config_for(centre.folder / SITES[0], auto_size=True))
    for site in SITES[1:]:
        centre.start_site(site)
    centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
    centre.wait((centre.home.path / "secagg" / "roster.json").exists, "the roster")


def _measure(name: str, centre: RealCentre, pods: _LimitedPods, config: dict[str, Any]) -> Iterator[Row]:
    run_file, home = centre.folder / "example" / "run.toml", Home(centre.folder / SITES[0])
    run_file.write_text(tomli_w.dumps(config))
    started = fl("run", "start", run_file, "--detach", "--json", home=centre.home.path)
    assert started.returncode == 0, started.stderr
    journal = Path(json.loads(started.stdout)["journal"])
    centre.wait(lambda: load_state(journal).ended, "the run", timeout_s=900)
    state = load_state(journal)
    assert state.status == "completed", state.ended

    usage, default_mib = pod_usage.read(home)[0], _request_mib(pods.created[0])
    log = (home.path / "runner.log").read_text().splitlines()
    last_pod = [line for line in log if "the task started in the" in line][-1]
    (pod,) = (pod for pod in pods.created if pod["metadata"]["name"] in last_pod)
    request_mib, tasks = _request_mib(pod), sum(f"pod {pod['metadata']['name']} after" in line for line in log)
    peak, target = f"peak usage: {usage.peak_memory_mib:.0f} MiB", f"≤ {default_mib // 2}"
    what = f"{name}: memory request of the pod that ran the last {tasks} tasks"
    yield Row(what, request_mib, "MiB", f"default: {default_mib} MiB", peak, target, request_mib <= default_mib / 2)
    retried = sum(len(found.opened) > 1 for found in state.rounds.values())
    yield Row(f"{name}: rounds that needed a second attempt", retried, "", "", "", "0", retried == 0)
    if pods.cgroups:
        kills = sum(cgroup.oom_kills() for cgroup in pods.cgroups)
        yield Row(f"{name}: out-of-memory kills", kills, "", "", "cgroup limit = request", "0", kills == 0)
    for pod_name in pods.names(SITES[0]):  # the next run starts without a warm pod
        pods.delete(pod_name)


if __name__ == "__main__":
    main(__doc__.splitlines()[0], [tabular])
