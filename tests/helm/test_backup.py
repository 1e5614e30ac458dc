"""The centre's chart: the first backup, and restoring from the backup volume."""

import shutil

import pytest
import yaml

from tests.helm.test_centre_runs import Pod
from tests.support.charts import HELM, NEWEST, manifests, only, text

REUSED = {"enabled": False, "journals": "none", "storageClassName": ""}
"""The defaults of 0.5.0 that have changed."""


def test_the_pod_binds_the_backup_claim_and_an_erasure_can_write_there():
    documents = manifests("fl-server", "minimal", NEWEST)
    pod = only(documents, "Deployment")["spec"]["template"]["spec"]
    claims = {volume["name"]: volume.get("persistentVolumeClaim", {}).get("claimName") for volume in pod["volumes"]}
    assert only(documents, "PersistentVolumeClaim", claims["backup"])
    containers = pod["initContainers"] + pod["containers"]
    mounts = {one["name"]: mount for one in containers for mount in one["volumeMounts"] if mount["name"] == "backup"}
    assert {name: mount.get("readOnly", False) for name, mount in mounts.items()} == {"prepare": False, "server": False}


def commands(documents):
    """Return the commands that write backups: the CronJob's and the init container's."""
    (job,) = only(documents, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    (init,) = only(documents, "Deployment")["spec"]["template"]["spec"]["initContainers"]
    return job["command"][-1], " ".join(init["command"])


def test_a_default_installation_writes_complete_backups():
    job, init = commands(manifests("fl-server", "minimal", NEWEST))
    assert "--journals all" in job
    assert "--backups=/backup --journals=all" in init


@pytest.mark.parametrize(("option", "expected"), [("", "fast"), ("=", None), ("=nfs", "nfs")])
def test_the_backup_claim_has_the_centres_class_unless_one_is_given(option, expected):
    values = "storage.storageClassName=fast" + (f",backup.storageClassName{option}" if option else "")
    claim = only(
        manifests("fl-server", "minimal", NEWEST, "--set", values), "PersistentVolumeClaim", "fl-server-backup"
    )
    assert claim["spec"].get("storageClassName") == expected


def test_reused_values_keep_their_schedule_and_their_claim(tmp_path):
    chart = shutil.copytree(HELM / "fl-server", tmp_path / "fl-server")
    defaults = yaml.safe_load((chart / "values.yaml").read_text())
    defaults["backup"] |= REUSED
    (chart / "values.yaml").write_text(yaml.safe_dump(defaults))
    assert "CronJob" not in text(str(chart), "minimal", NEWEST)
    documents = manifests(str(chart), "minimal", NEWEST, "--set", "backup.enabled=true,storage.storageClassName=fast")
    assert "--journals none" in commands(documents)[0]
    assert "storageClassName" not in only(documents, "PersistentVolumeClaim", "fl-server-backup")["spec"]


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_the_pod_writes_a_first_backup_and_restores_it_only_on_request(tmp_path):
    pod, key = Pod(tmp_path), tmp_path / "home" / "ca" / "0001.key"
    assert pod.prepare().returncode == 0
    before = key.read_bytes()
    shutil.rmtree(tmp_path / "home")
    refused = pod.prepare()
    assert (refused.returncode, "backup.restore" in refused.stderr) == (2, True), refused.stderr
    assert pod.prepare("--set", "backup.restore=latest").returncode == 0
    assert key.read_bytes() == before
    assert len(list((tmp_path / "backup").glob("*.backup"))) == 1
