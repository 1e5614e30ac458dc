"""The owner's patch of task pods, and which pods get a dataset's Secret."""

import json
from pathlib import Path

import pytest
import yaml

from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.launcher import sample_pod
from fl.config import load
from fl.data.access import DataAccess
from fl.errors import ConfigError
from tests.edge.runner.executors.pods.test_pods import IMAGE, write_message
from tests.edge.runner.executors.pods.test_sizing import cluster, make_site, training  # noqa: F401

# ruff: noqa: F811

DATA = {
    "volumes": [{"name": "tables", "persistentVolumeClaim": {"claimName": "records"}}],
    "mounts": {"tables": "/data/tables"},
    "dataset_secrets": {"heart": "heart-db"},
}
TASK = "spec: {{volumes: [{{name: own, emptyDir: {{}}}}], containers: [{{name: task, {}}}]}}".format


def patched(text):
    return sample_pod(load(PodConfig, {"image": IMAGE, "patch": yaml.safe_load(text), **DATA}))


def test_a_patch_adds_and_changes_nothing_else():
    expected = patched("{}")
    expected["metadata"]["labels"]["team"] = "a"
    expected["spec"]["runtimeClassName"] = "gvisor"
    expected["spec"]["containers"][0]["env"].append({"name": "A", "value": "b"})
    expected["spec"]["containers"].append({"name": "proxy", "image": "proxy:1"})
    assert expected == patched("""
        metadata: {labels: {team: a}}
        spec:
          runtimeClassName: gvisor
          restartPolicy: Never
          containers: [{name: proxy, image: "proxy:1"}, {name: task, env: [{name: A, value: b}]}]
    """)


def test_a_patch_may_state_what_already_holds():
    expected = patched("{}")
    defaults = {"hostNetwork": False, "hostPID": False, "hostIPC": False, "nodeName": "", "resourceClaims": []}
    expected["spec"] |= defaults
    context = expected["spec"]["containers"][0]["securityContext"]
    context |= {"runAsUser": 10001, "seccompProfile": {"type": "RuntimeDefault"}}
    task = {"name": "task", "resources": {}, "securityContext": context}
    assert patched(json.dumps({"spec": {**defaults, "containers": [task]}})) == expected


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("affinity: {}", "affinity"),
        ("metadata: {finalizers: [a]}", "finalizers"),
        ("metadata: {labels: {app.kubernetes.io/component: site}}", "component"),
        ("spec: 3", "spec"),
        ("spec: {restartPolicy: Always}", "restartPolicy"),
        ("spec: {automountServiceAccountToken: true}", "automountServiceAccountToken"),
        ("spec: {hostNetwork: true}", "hostNetwork"),
        ("spec: {nodeName: a}", "nodeName"),
        ("spec: {volumes: [{name: home, emptyDir: {}}]}", "volumes[home]"),
        ("spec: {volumes: [{$patch: replace}]}", "$patch"),
        ("spec: {volumes: [{name: a, secret: {secretName: heart-db}}]}", "secretName"),
        ("spec: {volumes: [{name: a, persistentVolumeClaim: {claimName: records}}]}", "claimName"),
        ("spec: {containers: [{name: main, env: []}]}", "containers[main]"),
        ("spec: {initContainers: [{name: a, image: b, volumeMounts: [{name: home}]}]}", "volumeMounts[home].name"),
        ("spec: {hostPID: 0}", "hostPID"),
        (TASK("securityContext: {runAsUser: 0}"), "runAsUser"),
        (TASK("securityContext: {runAsNonRoot: false}"), "runAsNonRoot"),
        (TASK("securityContext: {seccompProfile: {type: Unconfined}}"), "seccompProfile"),
        (TASK("args: [a]"), "args"),
        (TASK("image: other"), "image"),
        (TASK("env: [{name: HOME, value: /}]"), "env[HOME]"),
        (TASK("envFrom: [{secretRef: {name: heart-db}}]"), "secretRef.name"),
        (TASK("resources: {limits: {nvidia.com/gpu: 1}}"), "resources"),
        (TASK("securityContext: {capabilities: {add: [NET_ADMIN]}}"), "capabilities"),
        (TASK("volumeMounts: [{name: own, mountPath: /var/lib/fedfleet/site/secagg}]"), "mountPath"),
    ],
)
def test_a_patch_that_would_break_the_runner_or_the_isolation_is_refused_by_its_key(text, key):
    with pytest.raises(ConfigError) as refusal:
        patched(text)
    assert f"{key} in the task pods' patch" in refusal.value.message


def test_a_secret_follows_the_admitted_dataset_even_if_another_has_the_same_files(make_site, cluster, tmp_path):
    site = make_site(**DATA)
    for dataset in ("heart", "lung", "", "heart"):  # the conformance test names no dataset
        write_message(tmp_path / "received", "a" * 64, {"data-access": DataAccess(dataset=dataset).encode()})
        assert site.attempt(training(1, dataset), dataset_path=Path("/data/tables")).failure == ""
    assert ["heart-db" in json.dumps(cluster.manifests[name]) for name in cluster.served] == [True, False, False, True]
