"""Benchmarks of a site on Kubernetes: task start-up time in a pod, idle resource usage and image sizes.

Needs root and the test cluster (tests/support/cluster/up.sh), which is started if necessary and left running.

    python -m benchmarks.cluster [--quick] [--json] [NAME …]
"""

from __future__ import annotations

import os
import re
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import tomli_w

from benchmarks.support.report import Row, main
from tests.support.cluster.built import VERSION, load_images
from tests.support.cluster.centre import Centre
from tests.support.cluster.kube import CACHE, OUTER, Kube, script
from tests.support.cluster.rights import RIGHTS, SYSTEM, TASKS
from tests.support.cluster.sites import Fleet
from tests.support.cluster.ssh_hosts import HostFleet
from tests.support.probe_apps import app_of
from tests.support.runner import Site

APP = """
@app.train()
def train(message, context):
    return reply(message, done=True)
"""
STARTED = re.compile(r"the task started in the (warm|new) pod \S+ after ([0-9.]+) s")


def task_start(quick: bool) -> list[Row]:
    """Time from the executor's call until the pod has the message, excluding a new pod's import of torch."""
    kube, images = _cluster("site-torch")
    kube.apply(RIGHTS)
    with tempfile.TemporaryDirectory() as folder:
        os.environ["KUBECONFIG"] = str(kube.account_kubeconfig("fl-runner", SYSTEM, Path(folder) / "kubeconfig"))
        os.environ["FEDFLEET_POD_IP"] = OUTER
        home = Path(folder) / "home"
        home.mkdir()
        pods: dict[str, Any] = {"image": images[0], "namespace": TASKS, "owner": "fl-task", "idle_s": 60}
        pods |= {"service_account": "fl-task", "requests": {"cpu": "100m", "memory": "256Mi"}}
        pods["require_network_policy"] = False
        (home / "pods.toml").write_text(tomli_w.dumps(pods))
        site = Site(home, pods=str(home / "pods.toml"))
        try:
            for number in range(2 if quick else 6):
                fab = app_of(f"{APP}\n# {number}")
                for _ in range(3):
                    site.deliver(fab)
                    assert not site.node.take(180).has_error()
            found = STARTED.findall(site.log.read_text())
        finally:
            site.close()
            for namespace in (TASKS, SYSTEM):
                kube.delete("Namespace", namespace)
    rows = []
    for kind, name, target_s in (("warm", "task_start_warm_s", 1.5), ("new", "task_start_cold_s", 6.0)):
        times = [float(took) for how, took in found if how == kind]
        value = statistics.median(times)
        limit = f"longest of {len(times)}: {max(times):.2f} s"
        rows.append(Row(name, value, "s", "none", limit, f"≤ {target_s} s", value <= target_s))
    return rows


def site(quick: bool) -> list[Row]:
    """Measure how soon a site installed from its chart is ready, and its pod's idle memory and CPU."""
    kube, (server, *images) = _cluster("server", "site", "site-torch")
    with tempfile.TemporaryDirectory() as folder:
        centre = Centre(kube, Path(folder), server)
        fleet = Fleet(kube, Path(folder), images, centre)
        try:
            centre.start()
            fleet.invite("berlin")
            began = time.monotonic()
            fleet.install("berlin")
            fleet.wait_ready("berlin")
            ready_s = time.monotonic() - began
            time.sleep(10 if quick else 60)
            pod = fleet.pod("berlin")["metadata"]["name"]
            command = "cat /sys/fs/cgroup/memory/memory.stat /sys/fs/cgroup/cpuacct/cpuacct.usage"
            readings = []
            for _ in range(2):
                output = kube.run("fl-system-berlin", pod, "sh", "-c", command, container="site")
                readings.append((time.monotonic(), int(output.split()[-1]) / 1e9, output))
                time.sleep(10 if quick else 30)
            used_s = (readings[1][1] - readings[0][1]) / (readings[1][0] - readings[0][0])
            stat = dict(line.split() for line in readings[1][2].splitlines() if line.count(" ") == 1)
            mib = int(stat["total_rss"]) / 2**20
        finally:
            fleet.close()
            centre.close()
    return [
        Row("site_ready_s", ready_s, "s", "none", "images present", "≤ 30 s", ready_s <= 30),
        Row("site_idle_mib", mib, "MiB", "none", "anonymous memory of the pod", "≤ 350 MiB", mib <= 350),
        Row("site_idle_cpu", 100 * used_s, "%", "none", "of one core", "≤ 1 %", used_s <= 0.01),
    ]


def bare_host(quick: bool) -> list[Row]:
    """Time ``fl fleet apply`` on a host that has SSH, a cluster and the images, but no site."""
    kube, (server, _, task_image) = _cluster("server", "site", "site-torch")
    with tempfile.TemporaryDirectory() as folder:
        centre = Centre(kube, Path(folder), server)
        fleet = HostFleet(kube, centre, Path(folder), VERSION, task_image, names=("oslo",))
        try:
            centre.start()
            fleet.open()
            fleet.write()
            took_s = []
            for _ in range(2):
                began = time.monotonic()
                status, output = fleet.fl("apply", "fleet.yaml")
                took_s.append(time.monotonic() - began)
                assert status == 0, output
            assert centre.api("/api/v1/sites/oslo").json()["row"]["condition"] == "ready"
        finally:
            fleet.close()
            centre.close()
    again = f"{took_s[1]:.1f} s with nothing to do"
    return [Row("bare_host_ready_s", took_s[0], "s", again, "includes 3 s of soak time", "≤ 60 s", took_s[0] <= 60)]


def image_mb(quick: bool) -> list[Row]:
    """Measure each image's compressed download size and its size on disk."""
    rows = []
    for name, target in (("server", 250), ("site", 300), ("site-torch", 0)):
        if quick and not (CACHE / "images" / f"{name}.tar").exists():
            continue
        script("images/build.sh", name, BASE="own")
        fetched = (CACHE / "images" / f"{name}.tar").stat().st_size / 1e6
        on_disk = (CACHE / "images" / f"{name}.mb").read_text().strip()
        words = f"≤ {target} MB" if target else "stated"
        met = not target or fetched <= target
        rows.append(Row(f"image_mb.{name}", fetched, "MB", f"{on_disk} MiB on disk", "none", words, met))
    return rows


def _cluster(*names: str) -> tuple[Kube, list[str]]:
    script("up.sh")
    return Kube(), load_images(*names)


if __name__ == "__main__":
    main(str(__doc__), [task_start, site, bare_host, image_mb])
