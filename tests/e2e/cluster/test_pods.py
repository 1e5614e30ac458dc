"""A real runner whose tasks run in pods of a real cluster: failure handling and cleanup."""

import re
import time

import numpy as np
import pytest
import tomli_w

from edge.runner.executors.pods.spec import SITE
from fl.flower import records
from fl.flower.wire import bundles
from fl.privacy.ledger import FILE, Ledger
from fl.protocol.operations import Train
from server.flower.runs import PYPROJECT
from tests.support.cluster.kube import KUBECONFIG, OUTER, UNSCHEDULABLE
from tests.support.cluster.rights import RIGHTS, SYSTEM, TASKS
from tests.support.probe_apps import app_of
from tests.support.runner import Site

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.extended]

ECHO = """
import os, pathlib
@app.train()
def train(message, context):
    print("the app says hello")
    token = pathlib.Path("/var/run/secrets/kubernetes.io/serviceaccount")
    try:
        pathlib.Path("/opt/fedfleet/written").write_text("")
        wrote = True
    except OSError:
        wrote = False
    return reply(message, host=os.uname().nodename, pid=os.getpid(), uid=os.getuid(), account=token.exists(),
                 wrote=wrote, data=context.node_config.get("data-dir", ""))
"""
SLEEP = """
import time
@app.train()
def train(message, context):
    time.sleep(600)
"""
SLOW = """
import os, time
@app.train()
def train(message, context):
    time.sleep(8)
    return reply(message, host=os.uname().nodename)
"""
GREEDY = """
@app.train()
def train(message, context):
    hoard = [b"x" * 2**20 for _ in range(4000)]
    return reply(message, n=len(hoard))
"""
WRITER = """
import pathlib, tempfile, time
@app.train()
def train(message, context):
    pathlib.Path(tempfile.gettempdir(), "large").write_bytes(b"x" * 100 * 2**20)
    time.sleep(600)
"""
SECAGG = """
import pathlib
@app.train()
def train(message, context):
    home = pathlib.Path("DIRECTORY")
    key = home / "identity.key"
    found = dict(key=key.read_text(), mode=oct(key.stat().st_mode & 0o777), ledger=(home / "ledger.json").read_text(),
                 old=len(list(home.glob("receipts/*"))))
    (home / "ledger.json").write_text("new")
    (home / "receipts").mkdir(exist_ok=True)
    (home / "receipts" / "1-round-2.json").write_text("receipt")
    (home / "strange").write_text("left behind")
    return reply(message, **found)
"""
SPENDS_BUDGET = """
import os, pathlib
from fl.privacy.ledger import FILE, Charge, Ledger
@app.train()
def train(message, context):
    due = Charge(run="digits", round=1, rho=0.1, answers=9, terms="", question="the same")
    told = Ledger(pathlib.Path("DIRECTORY") / FILE).charge(due, os.urandom(24 << 20))
    return reply(message, size_bytes=len(told))
"""


def answer_of(message):
    assert not message.has_error(), message.error
    return dict(message.content["answer"])


def reason_of(message):
    assert message.has_error(), message.content
    return message.error.reason


@pytest.fixture(scope="module")
def rights(kube, tmp_path_factory):
    """Two namespaces, and a kubeconfig of the runner's account."""
    kube.apply(RIGHTS)
    path = tmp_path_factory.mktemp("kube") / "runner.kubeconfig"
    yield kube.account_kubeconfig("fl-runner", SYSTEM, path)
    for namespace in (TASKS, SYSTEM):
        kube.delete("Namespace", namespace)
    for namespace in (TASKS, SYSTEM):
        kube.wait(lambda namespace=namespace: kube.get("Namespace", namespace) is None, f"removal of {namespace}", 120)


@pytest.fixture
def make_site(kube, rights, site_image, tmp_path, monkeypatch):
    """Create sites whose runner is a local process with the service account's permissions.

    Their task pods have the image without torch by default, whose import would be most of a pod's CPU time.
    """
    monkeypatch.setenv("KUBECONFIG", str(rights))
    monkeypatch.setenv("FEDFLEET_POD_IP", OUTER)
    made = []

    def make(start=True, task=None, id="probe", **pods):
        home = tmp_path / f"site-{len(made)}"
        home.mkdir()
        file = home / "pods.toml"
        file.write_text(tomli_w.dumps({
            "image": site_image, "namespace": TASKS, "owner": "fl-task", "service_account": "fl-task", "idle_s": 30,
            "requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"memory": "1Gi"},
            "tolerations": [UNSCHEDULABLE], "require_network_policy": False, **pods,
        }))  # fmt: skip
        site = Site(home, start=False, id=id, pods=str(file), **(task or {}))
        made.append(site)
        if start:
            site.start()
        return site

    try:
        yield make
        for site in made:
            site.close()
        made.clear()
        kube.wait(lambda: not kube.list("Pod", TASKS), "removal of all task pods", 90, [TASKS])
        # The garbage collector deletes them after it notices that their owner is gone.
        kube.wait(
            lambda: not [one for one in kube.list("Secret", TASKS) if one["type"] == "Opaque"],
            "removal of their Secrets",
            90,
        )
    except BaseException:
        for site in made:
            print(site.log.read_text()[-6000:])
            site.close()
        print(kube.describe(TASKS))
        raise


def task_pod(kube):
    """The one task pod that runs."""
    return kube.wait(lambda: kube.pods(TASKS, f"{SITE}=probe"), "a task's pod", 60, [TASKS])[0]


def test_a_task_runs_in_a_pod_and_the_next_of_its_app_in_the_same(make_site, kube):
    site = make_site()
    fab = app_of(ECHO)
    site.deliver(fab)
    first = answer_of(site.node.take(180))
    second = answer_of(site.ask(fab))
    assert first["host"] == second["host"] == task_pod(kube)["metadata"]["name"]
    assert first["pid"] != second["pid"]
    assert (first["uid"], first["account"], first["wrote"]) == (10001, False, False)
    # A task's output can contain records, so it stays out of the cluster's logs.
    assert "the app says hello" in site.log.read_text()
    assert "the app says hello" not in kube.logs(TASKS, first["host"])
    # Another app has a pod of its own, and the former one's goes after its idle time.
    third = answer_of(site.ask(app_of(ECHO + "\n# another")))
    assert third["host"] != first["host"]
    kube.wait(lambda: kube.get("Pod", first["host"], TASKS) is None, "removal of the former app's pod", 60, [TASKS])


def test_an_idle_pod_exits(make_site, kube):
    site = make_site(idle_s=1)
    site.deliver(app_of(ECHO))
    assert answer_of(site.node.take(180))
    kube.wait(lambda: not kube.list("Pod", TASKS), "removal of the idle pod", 60, [TASKS])


def test_a_warm_pod_is_replaced_by_one_with_the_recommended_requests(make_site, kube, task_image):
    site = make_site(image=task_image, auto_size=True, requests={"cpu": "100m", "memory": "1Gi"}, idle_s=300)
    fab = app_of(ECHO)

    def train():
        site.deliver(fab)
        return answer_of(site.node.take(180))["host"]

    first = train()
    sized = kube.wait(lambda: (pod := train()) != first and pod, "the replacement", 240, [TASKS])
    resources = kube.get("Pod", sized, TASKS)["spec"]["containers"][0]["resources"]
    assert 128 < int(resources["requests"]["memory"].removesuffix("Mi")) <= 512
    assert resources["limits"] == {"memory": "1Gi"}


def test_a_task_whose_pod_is_deleted_is_retried(make_site, kube):
    site = make_site()
    site.deliver(app_of(SLOW))
    pod = task_pod(kube)["metadata"]["name"]
    kube.wait(lambda: ": started" in kube.logs(TASKS, pod), "the start of the task", 120, [TASKS])
    kube.delete("Pod", pod, TASKS, grace_s=0)
    assert answer_of(site.node.take(180))["host"] != pod
    assert "its pod was deleted" in site.log.read_text()


def test_a_task_that_loses_its_pod_repeatedly_fails_with_a_reason(make_site, kube):
    site = make_site(retries=1)
    site.deliver(app_of(SLEEP))
    seen = set()
    for _ in range(2):
        pod = kube.wait(
            lambda: [one for one in kube.pods(TASKS) if one["metadata"]["name"] not in seen], "a pod", 60, [TASKS]
        )[0]["metadata"]["name"]
        seen.add(pod)
        kube.delete("Pod", pod, TASKS, grace_s=0)
    assert reason_of(site.node.take(120)) == "its pod was lost 2 times; the last time, its pod was deleted"


def test_a_missing_image_fails_the_task_with_a_reason(make_site):
    site = make_site(image="localhost/no-such:1", pull_within_s=1, image_pull_policy="Never")
    site.deliver(app_of(ECHO))
    assert reason_of(site.node.take(120)).startswith("the image cannot be pulled (ErrImageNeverPull)")


def test_an_unschedulable_pod_fails_the_task_with_a_reason(make_site):
    site = make_site(requests={"cpu": "64"}, start_within_s=10)
    site.deliver(app_of(ECHO))
    assert reason_of(site.node.take(120)) == "no pod for the task within 10 s: no node can take its pod"
    # The cluster's own message goes only to the site's log.
    site.wait_said("0/1 nodes are available: 1 Insufficient cpu")


def test_a_gpu_that_another_holds_is_waited_for(make_site, kube):
    """The GPU is faked as a node resource, as a device plugin would report it."""
    kube.core.patch_node_status("n1", {"status": {"capacity": {"nvidia.com/gpu": "1"}}})
    kube.wait(lambda: kube.get("Node", "n1")["status"]["allocatable"].get("nvidia.com/gpu"), "the fake GPU", 60)
    asked = {"requests": {"cpu": "100m"}, "limits": {"memory": "1Gi", "nvidia.com/gpu": "1"}, "idle_s": 0}
    first = make_site(**asked)
    second = make_site(**asked, port=9444, id="second")
    first.deliver(app_of(SLOW))
    task_pod(kube)
    second.deliver(app_of(ECHO))
    waiting = kube.wait(lambda: kube.pods(TASKS, f"{SITE}=second"), "the second site's pod", 60, [TASKS])[0]
    assert answer_of(first.node.take(180))
    # With a GPU nothing is kept warm: the first pod is gone, and the second has what it held.
    assert answer_of(second.node.take(180))["host"] == waiting["metadata"]["name"]
    assert waiting["status"]["phase"] == "Pending"


def test_a_task_that_exceeds_its_memory_limit_fails_with_a_reason(make_site):
    site = make_site(limits={"memory": "400Mi"}, requests={"cpu": "100m", "memory": "100Mi"})
    site.deliver(app_of(GREEDY))
    reason = reason_of(site.node.take(180))
    by_guard = "its container came within 64 MiB of the 400 MiB that the site allows"
    by_kernel = "exceeded the site's memory limit|memory ran out"  # if the allocation outruns the guard
    assert re.search(f"{by_guard}|{by_kernel}", reason)


def test_a_task_that_overfills_its_volume_fails_without_a_retry(make_site):
    site = make_site(scratch_mib=64)
    site.deliver(app_of(WRITER))
    assert "wrote more than the site allows (scratch_mib)" in reason_of(site.node.take(180))
    assert "retrying the task" not in site.log.read_text()


def test_a_task_that_takes_too_long_is_stopped_in_its_pod(make_site):
    site = make_site(task={"time_s": 20})
    site.deliver(app_of(SLEEP))
    assert re.fullmatch(r"the app ran longer than the [0-9.]+ s that the site allows", reason_of(site.node.take(180)))


def test_an_exhausted_quota_is_waited_for_and_then_reported(make_site, kube):
    kube.apply(f"""
apiVersion: v1
kind: ResourceQuota
metadata: {{name: none, namespace: {TASKS}}}
spec: {{hard: {{pods: "0"}}}}
""")
    kube.wait(lambda: (kube.get("ResourceQuota", "none", TASKS).get("status") or {}).get("hard"), "the quota", 60)
    try:
        site = make_site(start_within_s=40)
        site.deliver(app_of(ECHO))
        assert re.fullmatch(r"the task waited \d+ s for a pod", reason_of(site.node.take(120)))
        site.wait_said("the namespace's quota is exhausted: pods")
        # With room again, the next task runs.
        site.deliver(app_of(ECHO))
        time.sleep(1)
        kube.delete("ResourceQuota", "none", TASKS)
        assert answer_of(site.node.take(180))
    finally:
        kube.delete("ResourceQuota", "none", TASKS)


def test_a_killed_runner_replies_after_its_restart_and_leaves_no_pod(make_site, kube):
    site = make_site()
    site.deliver(app_of(SLEEP))
    pod = task_pod(kube)["metadata"]["name"]
    kube.wait(lambda: ": started" in kube.logs(TASKS, pod), "the start of the task", 120, [TASKS])
    site.process.kill()
    site.process.wait()
    site.start()
    assert "runner was restarted while it was handling this message" in reason_of(site.node.take(120))
    kube.wait(lambda: kube.get("Pod", pod, TASKS) is None, "removal of the leftover pod", 60, [TASKS])
    assert answer_of(site.ask(app_of(ECHO)))


def test_a_pod_without_its_runner_ends_by_itself(make_site, kube):
    site = make_site()
    site.deliver(app_of(ECHO))
    assert answer_of(site.node.take(180))
    pod = task_pod(kube)["metadata"]["name"]
    site.process.kill()
    site.process.wait()
    kube.wait(lambda: kube.get("Pod", pod, TASKS)["status"]["phase"] == "Succeeded", "the pod to exit", 150, [TASKS])
    # The Pod object remains; the restarted runner deletes it.
    site.start()
    kube.wait(lambda: kube.get("Pod", pod, TASKS) is None, "removal of the leftovers", 60, [TASKS])


def test_pods_and_their_secrets_are_deleted_with_their_owner(make_site, kube):
    site = make_site()
    site.deliver(app_of(ECHO))
    host = answer_of(site.node.take(180))["host"]
    assert kube.get("Secret", host, TASKS) is not None
    site.process.kill()
    site.process.wait()
    kube.delete("ServiceAccount", "fl-task", TASKS)
    kube.wait(lambda: kube.get("Pod", host, TASKS) is None, "removal of the pod", 90, [TASKS])
    kube.wait(lambda: kube.get("Secret", host, TASKS) is None, "removal of its Secret", 90, [TASKS])
    kube.apply(RIGHTS)
    kube.wait(lambda: kube.get("ServiceAccount", "fl-task", TASKS), "the account again")


def test_the_secure_aggregation_key_is_sent_to_the_pod_and_the_ledger_is_returned(make_site):
    site = make_site()
    secagg = site.home / "secagg"
    secagg.mkdir()
    for name, content in (("identity.key", "private"), ("authority.pub", "public"), ("ledger.json", "old")):
        (secagg / name).write_text(content)
    site.deliver(app_of(SECAGG.replace("DIRECTORY", str(secagg))))
    assert answer_of(site.node.take(180)) == {"key": "private", "mode": "0o600", "ledger": "old", "old": 0}
    assert (secagg / "ledger.json").read_text() == "new"
    assert (secagg / "receipts" / "1-round-2.json").read_text() == "receipt"
    assert not (secagg / "strange").exists()
    # The next task in the same pod gets the site's current files, and no leftovers of the previous task.
    (secagg / "identity.key").write_text("changed")
    assert answer_of(site.ask(app_of(SECAGG.replace("DIRECTORY", str(secagg)))))["key"] == "changed"


def test_a_large_private_result_is_charged_once_and_replayed_by_another_pod(make_site, kube, task_image):
    """The result has 18 MB, more than the pod's in-memory volume for keys and ledgers."""
    site = make_site(image=task_image, limits={"memory": "3Gi"}, idle_s=300)
    (secagg := site.home / "secagg").mkdir()
    (secagg / "identity.key").write_text("private")
    site.node.node_config = {"secagg-dir": str(secagg), "num-partitions": 20}
    hidden = 60_000
    terms = {"epsilon": 4.0, "delta": 1e-5, "answers": 9, "mode": "local", "clip": 1.0, "limits": {}}
    request = Train().request(round=1, attempt=1, seed=1, cohort=3, privacy={"run": "digits", "terms": terms})
    job = records.RunFileJob(request=request, task={"name": "digits", "network": "mlp", "hidden": hidden}, training={})
    shapes = {"1.weight": (hidden, 64), "1.bias": (hidden,), "3.weight": (10, hidden), "3.bias": (10,)}
    model = records.pack({name: np.zeros(shape, np.float32) for name, shape in shapes.items()})
    fab = bundles.pack({"pyproject.toml": PYPROJECT.encode()})

    def train():
        site.deliver(fab, records.encode_job(job, model))
        message = site.node.take(240)
        assert not message.has_error(), message.error
        reply = records.decode_reply("probe", request, message.content)
        assert reply.failure is None, site.log.read_text()
        return np.concatenate([array.ravel() for array in reply.arrays.values()])

    first, pod = train(), task_pod(kube)["metadata"]["name"]
    assert first.nbytes > 16 << 20
    assert np.count_nonzero(first) > first.size / 2  # noise, because the gradient of this model is almost all zero
    kube.delete("Pod", pod, TASKS)
    kube.wait_gone("Pod", pod, TASKS)
    for _ in range(2):
        np.testing.assert_array_equal(train(), first)
    assert Ledger(secagg / FILE).read().runs["digits"].answers == 1


def test_an_app_can_charge_a_result_that_is_larger_than_the_volume_of_the_ledger(make_site):
    site = make_site()
    secagg = site.home / "secagg"
    secagg.mkdir()
    site.deliver(app_of(SPENDS_BUDGET.replace("DIRECTORY", str(secagg))))
    assert answer_of(site.node.take(180)) == {"size_bytes": 24 << 20}
    assert Ledger(secagg / FILE).read().runs["digits"].answers == 1


def test_the_runner_has_only_the_permissions_that_it_needs(kube, rights):
    cluster_of = kube.as_account(rights)
    for verb, resource, namespace in (
        ("create", "pods", SYSTEM),
        ("create", "pods", "kube-system"),
        ("get", "secrets", TASKS),
        ("list", "secrets", TASKS),
        ("delete", "secrets", TASKS),
        ("get", "secrets", SYSTEM),
        ("create", "pods/exec", TASKS),
        ("patch", "pods", TASKS),
        ("get", "nodes", ""),
    ):
        assert not cluster_of.may(verb, resource, namespace=namespace), (verb, resource, namespace)
    assert cluster_of.may("create", "pods", namespace=TASKS)


def test_a_cluster_without_rbac_is_refused(make_site, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(KUBECONFIG))
    site = make_site(start=False)
    with pytest.raises(AssertionError, match="the runner did not start"):
        site.start(within_s=1)
    site.process.wait(120)  # a busy machine may need longer to reach the check
    assert "its RBAC is off, so permissions are not enforced" in site.log.read_text()
    assert "hint: microk8s enable rbac" in site.log.read_text()
