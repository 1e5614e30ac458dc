"""The centre's chart: the first backup, and restoring from the backup volume."""

import shutil

import pytest

from tests.helm.test_centre_runs import Pod
from tests.support.charts import NEWEST, manifests, only

ENABLED = ("--set", "backup.enabled=true")


def test_the_pod_binds_the_backup_claim_and_only_its_init_container_can_write_there():
    documents = manifests("fl-server", "minimal", NEWEST, *ENABLED)
    pod = only(documents, "Deployment")["spec"]["template"]["spec"]
    claims = {volume["name"]: volume.get("persistentVolumeClaim", {}).get("claimName") for volume in pod["volumes"]}
    assert only(documents, "PersistentVolumeClaim", claims["backup"])
    containers = pod["initContainers"] + pod["containers"]
    mounts = {one["name"]: mount for one in containers for mount in one["volumeMounts"] if mount["name"] == "backup"}
    assert {name: mount.get("readOnly", False) for name, mount in mounts.items()} == {"prepare": False, "server": True}


class PodWithBackups(Pod):
    def argv(self, container):
        return [word.replace("=/backup", f"={self.directory / 'backup'}") for word in super().argv(container)]


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_the_pod_writes_a_first_backup_and_restores_it_only_on_request(tmp_path):
    pod, key = PodWithBackups(tmp_path), tmp_path / "home" / "ca" / "0001.key"
    (tmp_path / "backup").mkdir()
    assert pod.prepare(*ENABLED).returncode == 0
    before = key.read_bytes()
    shutil.rmtree(tmp_path / "home")
    refused = pod.prepare(*ENABLED)
    assert (refused.returncode, "backup.restore" in refused.stderr) == (2, True), refused.stderr
    assert pod.prepare(*ENABLED, "--set", "backup.restore=latest").returncode == 0
    assert key.read_bytes() == before
    assert len(list((tmp_path / "backup").iterdir())) == 1
