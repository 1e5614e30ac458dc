"""A site with its own ids, a data group, a dataset's Secret and a patch; and who owns the task namespace."""

import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess

import numpy as np
import pytest
import yaml

from edge.runner.executors.pods.spec import MANAGED_BY
from fl import cli
from helm.tools import program
from tests.support.cluster.chart_values import merged
from tests.support.cluster.kube import KUBECONFIG, ROOT, STATE
from tests.support.cluster.sites import Fleet, helm

pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.timeout(1200)]

SITE = "managed"
SYSTEM = f"fl-system-{SITE}"
TASKS = f"fl-tasks-{SITE}"
TASK_PODS = f"app.kubernetes.io/managed-by={MANAGED_BY}"
VOLUMES = STATE / "volumes" / SITE
USER = 1000730000
PASSWORD = "the heart database's password"
RUN = """
secagg = false
run = {{name = "{dataset}", rounds = 10000, dataset = "{dataset}"}}
task = {{name = "digits", network = "mlp"}}
round = {{min_online = 1, quorum = 1, sites = ["managed"]}}
"""


def install(fleet, changes=None):
    case = yaml.safe_load((ROOT / "helm/fl-site/ci/managed.yaml").read_text())
    own = {
        "podSecurity": {"runAsUser": USER, "runAsGroup": USER},
        "data": [{"name": "tables", "hostPath": str(VOLUMES / "tables")}],
        "storage": {"persistent": True, "storageClassName": SITE},
    }
    values = merged(case, fleet.values(SITE), own, changes or {})
    del values["site"]
    return fleet.install(SITE, **values)


def create_volumes(kube):
    """Create data that only group 2000 may read, and a ``local`` volume, to which the kubelet applies ``fsGroup``."""
    shutil.rmtree(VOLUMES, ignore_errors=True)
    for name in ("heart", "lung"):
        directory = VOLUMES / "tables" / name
        directory.mkdir(mode=0o750, parents=True)
        os.chown(directory, 0, 2000)
        np.savez(directory / "digits.npz", images=np.ones((100, 8, 8)), labels=np.arange(100) % 10)
    (VOLUMES / "home").mkdir()
    kube.apply(f"""
apiVersion: v1
kind: PersistentVolume
metadata: {{name: {SITE}}}
spec:
  capacity: {{storage: 20Gi}}
  accessModes: [ReadWriteOnce]
  storageClassName: {SITE}
  local: {{path: {VOLUMES / "home"}}}
  nodeAffinity:
    required: {{nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: Exists}}]}}]}}
""")


@pytest.fixture(scope="module")
def managed(kube, centre, site_image, task_image, tmp_path_factory):
    fleet = Fleet(kube, tmp_path_factory.mktemp(SITE), (site_image, task_image), centre, (SITE,))
    with contextlib.ExitStack() as stack:
        stack.callback(kube.delete, "PersistentVolume", SITE)
        stack.callback(fleet.close)
        create_volumes(kube)
        fleet.invite(SITE)
        install(fleet)
        secret = {"metadata": {"name": "heart-db"}, "stringData": {"password": PASSWORD}}
        kube.core.create_namespaced_secret(TASKS, secret)
        centre.approve(SITE)
        fleet.wait_ready(SITE)
        centre.wait_for_datasets(SITE)
        yield fleet


def kubectl(*words):
    return subprocess.check_output([program("kubectl"), "--kubeconfig", KUBECONFIG, *words], text=True, timeout=600)


def at_site(*command):
    return kubectl("-n", SYSTEM, "exec", "deployment/site-fl-site", "--", *command)


@pytest.fixture(scope="module")
def pods(managed, kube, centre):
    """The task pods by dataset, after two studies have taken turns for three rounds."""
    logs = [managed.directory / f"{dataset}.log" for dataset in ("heart", "lung")]
    with contextlib.ExitStack() as stack:
        for log in logs:
            log.with_suffix(".toml").write_text(RUN.format(dataset=log.stem))
            process = stack.enter_context(centre.start_fl(log, "run", "start", log.with_suffix(".toml")))
            stack.callback(process.kill)
            stack.callback(stop, centre, log)
        kube.wait(lambda: all(map(has_three_rounds, logs)), "three rounds", 400, [SYSTEM, TASKS])
    found = kube.pods(TASKS, TASK_PODS)
    mounts = [(mount, pod) for pod in found for mount in pod["spec"]["containers"][0]["volumeMounts"]]
    return {mount["subPath"]: pod["metadata"]["name"] for mount, pod in mounts if "subPath" in mount}


def has_three_rounds(log):
    output = log.read_text()
    assert "fl: error" not in output
    return bool(re.search(r"^round ([3-9]|[\d,]{2,}): 1 site", output, re.MULTILINE))


def stop(centre, log):
    print(output := log.read_text())
    name = re.search(rf"\d[\w-]*-{log.stem}[\w-]*", output)[0]
    centre.start_fl(log.with_suffix(".stop"), "run", "stop", name).wait(180)


def test_tasks_of_another_user_and_group_read_data_through_a_supplemental_group(managed):
    output = " ".join(at_site("fl", "site", "conformance", "--timeout", "500").split())
    for name in ("heart", "lung"):
        assert f"a task can open the files of /data/tables/{name}" in output


def test_two_studies_keep_one_pod_each(pods):
    log = at_site("cat", "/var/lib/fedfleet/site/runner.log")
    assert set(re.findall(r"in the warm pod (\S+)", log)) == {pods["heart"], pods["lung"]}


def test_only_the_datasets_own_pod_has_its_secret(kube, pods):
    read = ("sh", "-c", "cat /run/secrets/dataset/password || true")
    assert {name: kube.run(TASKS, pod, *read) for name, pod in pods.items()} == {"heart": PASSWORD, "lung": ""}
    assert PASSWORD not in json.dumps(kube.pods(TASKS))


def test_a_task_pod_has_the_owners_patch(kube, pods):
    output = kube.run(TASKS, pods["lung"], "sh", "-c", "touch /cache/a && echo $NODE $(id -u) $(id -g)")
    assert output.split() == ["n1", str(USER), str(USER)]
    assert "nodeAffinity" in kube.get("Pod", pods["lung"], TASKS)["spec"]["affinity"]


def test_a_drain_needs_no_force(pods):
    selector = f"--pod-selector=fedfleet.dev/site={SITE}"  # other tests have pods on this node
    output = kubectl("drain", "n1", "--ignore-daemonsets", "--delete-emptydir-data", "--dry-run=server", selector)
    assert f"evicting pod {TASKS}/{pods['heart']}" in output


def test_a_misspelt_field_of_the_patch_is_named_before_the_site_starts(managed, kube):
    def is_named():
        pod = managed.pod(SITE)
        return pod and "spec.afinity" in kube.logs(SYSTEM, pod["metadata"]["name"], "check-cluster")

    install(managed, {"tasks": {"podPatch": {"spec": {"afinity": {}}}}})
    assert kube.wait(is_named, "the error", 240, [SYSTEM])


def test_the_site_connects_after_a_change_of_fs_group(managed, kube):
    key = VOLUMES / "home/site/keys/transport.key"
    install(managed, {"podSecurity": {"fsGroup": 2000}})
    kube.wait(lambda: key.stat().st_gid == 2000, "the kubelet's change", 240, [SYSTEM])
    managed.wait_ready(SITE)
    assert key.stat().st_mode & 0o777 == 0o600


def test_an_invitation_uses_the_owners_task_namespace_unless_it_has_other_pods(kube, centre, tmp_path, request):
    home = ["--home", str(tmp_path / "centre")]
    invite = ["server", "site", "invite", "own", "--cluster", "kubernetes", "--namespace", "fl-own"]
    assert cli.run(["server", "init", "--address", "127.0.0.1:8443", "--roster-key-here", *home]) == 0
    assert cli.run([*invite, "--out", str(tmp_path / "out"), *home]) == 0
    (script,) = tmp_path.rglob("install.sh")
    for name in ("helm", "kubectl"):
        (tmp_path / name).symlink_to(program(name))
    env = os.environ | {"PATH": f"{tmp_path}:{os.defpath}", "KUBECONFIG": str(KUBECONFIG)}

    def run_until_installed(namespace):
        values = {"image": {"tag": "absent", "pullPolicy": "Never"}, "tasks": {"namespace": {"name": namespace}}}
        script.with_name("fl-site.yaml").write_text(
            json.dumps(values | {"storage": {"persistent": False, "abandon": "always"}})
        )
        with subprocess.Popen(["sh", script], env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            output = b"".join(itertools.takewhile(lambda line: b"waiting for the site" not in line, process.stdout))
            process.kill()
        return output.decode()

    for name in ("fl-own", "fl-own-tasks"):
        request.addfinalizer(lambda name=name: kube.delete("Namespace", name))
    kubectl("create", "namespace", "fl-own-tasks")
    assert "the namespace fl-centre has other pods" in run_until_installed("fl-centre")
    for revision in (1, 2):
        assert f"REVISION: {revision}" in run_until_installed("fl-own-tasks")
    helm("uninstall", "fl-site", "-n", "fl-own")
    found = kube.get("Namespace", "fl-own-tasks")
    assert found["status"]["phase"] == "Active"
    assert found["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"


def test_the_owners_secret_outlasts_the_release(managed, kube):
    helm("uninstall", "site", "-n", SYSTEM)
    assert kube.get("Namespace", TASKS)["status"]["phase"] == "Active"
    assert kube.get("Secret", "heart-db", TASKS)
