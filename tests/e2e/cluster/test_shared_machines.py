"""A secure run finishes by itself despite a drain, a colleague's job on the GPU, and an eviction of the centre.

The times are scaled. With ``FEDFLEET_DEFAULT_TIMES=1`` no limit is set, and the test takes half an hour.
"""

import contextlib
import json
import os
import re
import shutil
import socketserver
import subprocess
import threading
import time

import numpy as np
import pytest
import tomli_w

from fl.journal.event_log import load_state
from helm.tools import program
from tests.fl.workflows.test_training import final_model
from tests.support.cluster.centre import NAMESPACE
from tests.support.cluster.chart_values import merged
from tests.support.cluster.kube import HERE, KUBECONFIG, OUTER, STATE
from tests.support.cluster.sites import Fleet

pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.timeout(3600)]

DRAINED, WITH_GPU, THIRD = SITES = ("bruges", "gdansk", "porto")
GPU = "example.com/gpu"  # other tests advertise NVIDIA's
LABEL = "example.com/in-service"
USER = 1000730000
ROUNDS = 4
if os.environ.get("FEDFLEET_DEFAULT_TIMES"):
    AWAY_S = 360
    ROUND_LIMITS = {}
    TASK_LIMITS = {}
else:
    AWAY_S = 36
    ROUND_LIMITS = {"wait_s": 30.0, "owner_wait_s": 3600.0, "outage_wait_s": 3600.0}
    TASK_LIMITS = {"startSeconds": 60, "waitForRoom": True}


def rows_of(site):
    number = SITES.index(site)
    rng = np.random.default_rng(number)
    inputs = rng.normal(0.3 * number, size=(40 + 30 * number, 4))
    return np.column_stack([inputs, inputs @ rng.normal(size=4)]).astype(np.float32)


def plain_fedavg():
    tables = [rows_of(site).astype(float) for site in SITES]
    weights = np.zeros(4)
    for _ in range(ROUNDS):
        trained = []
        for rows in tables:
            local = weights.copy()
            for _ in range(4):
                local -= 0.05 * 2 * rows[:, :4].T @ (rows[:, :4] @ local - rows[:, 4]) / len(rows)
            trained.append(local)
        weights = np.average(trained, axis=0, weights=[len(rows) for rows in tables])
    return weights


class Gate(socketserver.ThreadingTCPServer):
    """Records the tasks' reports, and holds each training until its round is allowed."""

    daemon_threads = True

    def __init__(self):
        super().__init__((OUTER, 0), None)
        self.allowed = dict.fromkeys(SITES, 0)
        self.events = []

    def finish_request(self, request, client_address):
        with request.makefile() as lines:
            event, site, number = lines.readline().split()
        self.events.append((event, site, int(number)))
        while int(number) > self.allowed[site]:
            time.sleep(0.2)

    def allow(self, number, sites=SITES):
        self.allowed.update(dict.fromkeys(sites, number))

    def rounds(self, event):
        return [[number for *key, number in self.events if key == [event, site]] for site in SITES]


def kubectl(*words):
    subprocess.run([program("kubectl"), "--kubeconfig", KUBECONFIG, *words], check=True, timeout=600)


def advertise(kube, count):
    kube.core.patch_node_status("n1", {"status": {"capacity": {GPU: count}, "allocatable": {GPU: count}}})


def install(fleet, site):
    data = STATE / "volumes" / f"data-{site}"
    data.mkdir(parents=True, exist_ok=True)
    np.save(data / "rows.npy", rows_of(site))
    own = {
        "podSecurity": {"runAsUser": USER, "runAsGroup": USER, "fsGroup": USER},
        "data": [{"name": "rows", "hostPath": str(data)}],
        "datasets": [{"name": "default", "volume": "rows"}],
        "nodeSelector": {LABEL: "true"} if site == DRAINED else {},
        "tasks": {"idleSeconds": None, **TASK_LIMITS},
        "gpu": {"count": int(site == WITH_GPU), "resourceName": GPU},
    }
    values = merged(fleet.values(site), own)
    del values["site"]
    fleet.invite(site)
    fleet.install(site, **values)


@pytest.fixture
def shared(kube, centre, site_image, task_image, tmp_path):
    fleet = Fleet(kube, tmp_path, (site_image, task_image), centre, SITES)
    with contextlib.ExitStack() as stack:
        stack.callback(fleet.close)
        stack.callback(advertise, kube, None)
        stack.callback(kube.delete, "Pod", "colleague", "default")
        advertise(kube, "1")
        kubectl("label", "node", "n1", "--overwrite", f"{LABEL}=true")
        for site in SITES:
            install(fleet, site)
        for site in SITES:
            centre.approve(site)
        fleet.wait_ready(*SITES)
        yield fleet


@pytest.fixture
def gate(kube):
    with Gate() as gate:
        threading.Thread(target=gate.serve_forever, daemon=True).start()
        yield gate
        gate.allow(ROUNDS)
        gate.shutdown()


def submit(centre, gate, folder):
    tables = {
        "run": {"name": "shared", "rounds": ROUNDS, "keep_loaded": True},
        "task": {"name": "reporting_task:Regression", "gate": f"{OUTER}:{gate.server_address[1]}"},
        "round": {"sites": SITES, **ROUND_LIMITS},
        "secagg": {"metrics": ["loss"]},
    }
    (folder / "run.toml").write_text(tomli_w.dumps(tables))
    shutil.copy(HERE / "reporting_task.py", folder)
    log = folder / "start.log"
    assert centre.start_fl(log, "run", "start", folder / "run.toml", "--detach").wait(300) == 0, log.read_text()
    return re.search(r"\d[\w-]*-shared[\w-]*", log.read_text())[0]


def drain(site):
    """Drain a site's pods. The other sites share the only node, so a missing label then keeps this one away."""
    kubectl("label", "node", "n1", f"{LABEL}-")
    try:
        selector = f"--pod-selector=fedfleet.dev/site={site}"
        kubectl("drain", "n1", "--ignore-daemonsets", "--delete-emptydir-data", selector)
    finally:
        kubectl("uncordon", "n1")


def take_gpu(kube):
    container = {"name": "job", "image": "localhost/pause:1", "resources": {"limits": {GPU: "1"}}}
    metadata = {"name": "colleague", "namespace": "default"}
    kube.apply(
        json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}})
    )


def test_a_secure_run_outlasts_a_drain_a_busy_gpu_and_an_eviction_of_the_centre(kube, centre, shared, gate, tmp_path):
    name = submit(centre, gate, tmp_path)
    (journal,) = (STATE / "volumes/centre").glob(f"*/runs/{name}")

    def wait(condition, what):
        def is_met():
            state = load_state(journal)
            assert state.status != "failed", f"{state.ended}\n{shared.describe()}"
            return condition()

        kube.wait(is_met, what, 900, [NAMESPACE, *shared.namespaces])
        print(time.strftime("%T"), what)

    def reach(number):
        wait(lambda: all(number in rounds for rounds in gate.rounds("training")), f"round {number}")

    def shows(condition, words):
        (row,) = [row for row in centre.api("/api/v1/runs").json()["items"] if row["name"] == name]
        return row["condition"] == condition and words in row["words"]

    def gpu_pods():
        pods = kube.pods(f"fl-tasks-{WITH_GPU}")
        return [pod["status"]["phase"] for pod in pods if GPU in pod["spec"]["containers"][0]["resources"]["limits"]]

    reach(1)
    drain(DRAINED)
    back_at = time.monotonic() + AWAY_S
    gate.allow(1)
    wait(lambda: shows("waiting_for_sites", f"{DRAINED} is offline"), "the suspension for the drained site")
    assert load_state(journal).suspended
    assert gpu_pods() == []
    time.sleep(max(0.0, back_at - time.monotonic()))
    kubectl("label", "node", "n1", f"{LABEL}=true")

    reach(2)
    take_gpu(kube)
    gate.allow(3)
    wait(lambda: shows("running", f"{WITH_GPU} waits for a free GPU"), "the wait for the GPU")
    wait(lambda: shows("waiting_for_sites", f"{WITH_GPU} waits for a free GPU"), "the suspension for the GPU")
    time.sleep(AWAY_S / 3)
    assert load_state(journal).suspended
    assert gpu_pods() == ["Pending"]
    kube.delete("Pod", "colleague", "default")

    reach(4)
    gate.allow(4, [THIRD])
    wait(lambda: ("finished", THIRD, 4) in gate.events, "the end of one training")
    pod = centre.pod()["metadata"]["name"]
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    kube.core.create_namespaced_pod_eviction(pod, NAMESPACE, eviction)
    wait(lambda: len(load_state(journal).round(4).opened) == 2, "the attempt after the eviction")
    gate.allow(4)
    wait(lambda: load_state(journal).ended, "the end of the run")
    centre.wait_responding()

    state = load_state(journal)
    assert (state.status, state.failures, state.round(ROUNDS).evaluated["sites"].sites) == ("completed", 0, 3)
    assert [len(state.round(number).opened) for number in (1, 2, 3, 4)] == [2, 1, 2, 2]
    assert gate.rounds("finished") == [[1, 2, 3, 4]] * 3
    assert gate.rounds("training") == [[1, 1, 2, 3, 4], [1, 2, 3, 4], [1, 2, 3, 4]]
    np.testing.assert_allclose(final_model(journal, ROUNDS), plain_fedavg(), atol=1e-5)
