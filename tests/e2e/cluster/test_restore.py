"""Disaster recovery in a real cluster, following docs/how-to/back-up-and-restore.md."""

import json
import subprocess

import httpx
import pytest

from fl.system.processes.supervision import program
from tests.support.cluster.centre import BACKUP_VOLUME, HOME, NAMESPACE
from tests.support.cluster.sites import SITES
from tests.support.recovery import MAKE_RENEWALS_DUE

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1500), pytest.mark.extended]

BACKUP = {"enabled": True, "storageClassName": BACKUP_VOLUME}
WAIT = ("--wait", "--timeout", "280s")
RETIRED = "retired"


def get(centre, path):
    """Return a response of the API; ``None`` while the control plane is starting."""
    try:
        return centre.api(f"/api/v1/{path}").raise_for_status().json()
    except httpx.HTTPError:
        return None


def sites_of(centre):
    return {site["site"]: site for site in json.loads(centre.inside("fl", "server", "site", "list", "--json"))}


def enable_backups(centre):
    """Enable backups on a volume that binds only when a pod mounts it, like the default one of K3s."""
    centre.kube.apply(
        f"{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: {BACKUP_VOLUME}}}, "
        "provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer}"
    )
    directory = centre.create_volume(BACKUP_VOLUME, BACKUP_VOLUME)
    centre.install(*WAIT, backup=BACKUP)
    return directory


def enrol_from_this_machine(centre, site, directory):
    token = directory / "token"
    token.touch(mode=0o600)
    token.write_text(centre.invite(site))
    with subprocess.Popen([program("fl"), "site", "join", f"@{token}", "--home", directory / site]) as joining:
        try:
            centre.approve(site)
            assert joining.wait(120) == 0
        finally:
            joining.kill()


def run_the_cron_job(kube):
    template = kube.get("CronJob", "fl-server-backup", NAMESPACE, "batch/v1")["spec"]["jobTemplate"]
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "backup-now", "namespace": NAMESPACE}}
    kube.apply(json.dumps({**job, "spec": template["spec"]}))

    def has_succeeded():
        return kube.get("Job", "backup-now", NAMESPACE, "batch/v1")["status"].get("succeeded")

    kube.wait(has_succeeded, "the backup", 240, [NAMESPACE])


def lose_the_volume(centre):
    kube = centre.kube
    kube.delete("Deployment", "fl-server", NAMESPACE, "apps/v1")
    for pod in kube.list("Pod", NAMESPACE, selector="app.kubernetes.io/instance=fl-server"):
        kube.delete("Pod", pod["metadata"]["name"], NAMESPACE)
    kube.delete("PersistentVolumeClaim", "fl-server-home", NAMESPACE)
    kube.wait_gone("PersistentVolumeClaim", "fl-server-home", NAMESPACE)
    centre.create_volume("centre")


def test_a_lost_volume_is_restored_and_the_run_resumes_without_work_at_the_sites(centre, fleet, tmp_path):
    def wait(condition, what):
        return centre.kube.wait(condition, what, 400, [NAMESPACE, *fleet.namespaces])

    def row_of(run):
        return (get(centre, f"runs/{run.name}") or {}).get("row", {})

    def expiries():
        return [centre.api(f"/api/v1/sites/{site}").json()["row"]["certificate_ends_s"] for site in SITES]

    backups = enable_backups(centre)
    assert len(list(backups.glob("fedfleet-*.backup"))) == 1
    wait(lambda: get(centre, "me"), "the control plane")
    enrol_from_this_machine(centre, RETIRED, tmp_path)
    with fleet.held_run(4) as run:
        run.reach(2)
        run_the_cron_job(centre.kube)

        run.reach(3)
        backed_up_expiries = expiries()
        centre.inside("python", "-c", MAKE_RENEWALS_DUE, HOME)
        centre.api(f"/api/v1/sites/{RETIRED}/revoke", "POST", json={}).raise_for_status()
        wait(lambda: expiries() != backed_up_expiries, "a renewal")
        renewed = {site for site, old, new in zip(SITES, backed_up_expiries, expiries(), strict=True) if old != new}
        pods = {site: fleet.pod(site)["metadata"]["uid"] for site in SITES}

        run.reach(4)
        lose_the_volume(centre)
        run.gate.allow(4)
        centre.install(*WAIT, backup={**BACKUP, "restore": "latest"})
        pending = json.loads(centre.inside("fl", "server", "show", "--json"))["unconfirmed_restore"]
        assert pending["sites"].keys() >= {*SITES, RETIRED}
        assert sites_of(centre)[RETIRED]["state"] == "quarantined"
        assert [entry["rounds"] for entry in pending["runs"] if entry["name"] == run.name] == [1]

        centre.inside("fl", "server", "confirm", "--yes", "--revoke-site", RETIRED)
        wait(lambda: row_of(run).get("state") in ("completed", "failed"), "the end of the run")
        assert (row_of(run)["state"], row_of(run)["rounds_done"]) == ("completed", 4), fleet.describe()
    for site in renewed:
        assert "renewed" in [event["what"] for event in get(centre, f"sites/{site}")["events"]]
    assert {site: fleet.pod(site)["metadata"]["uid"] for site in SITES} == pods

    # backup.restore is still set, but a new pod keeps the state.
    old = centre.pod()["metadata"]["name"]
    centre.kube.delete("Pod", old, NAMESPACE)
    centre.kube.wait_gone("Pod", old, NAMESPACE)
    assert wait(lambda: get(centre, f"sites/{RETIRED}"), "the new pod")["row"]["state"] == "revoked"
    centre.wait_ready()
    fleet.wait_ready(*SITES)
