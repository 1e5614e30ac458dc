"""The centre's chart in a real cluster: installation, network access, pipelines, and upgrades during a run."""

import re
import socket
import ssl
import uuid

import httpx
import pytest

from edge.fleet.centre import CentreCommand
from edge.fleet.config import CentreSection
from edge.runner.executors.pods.spec import MANAGED_BY
from helm.tools import program
from tests.support.cluster.centre import HOME, NAMESPACE
from tests.support.cluster.kube import KUBECONFIG
from tests.support.cluster.sites import RUN, SITES, helm

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]


@pytest.mark.extended
def test_the_gateway_and_the_control_plane_are_reachable_through_their_services(centre):
    trust = ssl.create_default_context(cafile=str(centre.ca))
    for host, port in ((centre.address("fl-server-gateway"), 8443), centre.gateway.split(":")):
        # The certificate has the address from the chart's values, regardless of the route used.
        name = centre.gateway.split(":")[0]
        with (
            socket.create_connection((host, int(port)), timeout=20) as plain,
            trust.wrap_socket(plain, server_hostname=name) as secure,
        ):
            assert secure.version() == "TLSv1.3"
    ready = httpx.get(f"http://{centre.address('fl-server')}:8081/ready", timeout=20)
    assert ready.status_code == 200, ready.text
    page = centre.api("/", headers={"Accept": "text/html"}, follow_redirects=True)
    assert page.status_code == 200
    assert "<html" in page.text
    me = centre.api("/api/v1/me")
    assert (me.status_code, me.json()["name"]) == (200, "operator")
    with httpx.Client(verify=trust, timeout=20) as nobody:
        assert nobody.get(f"{centre.url}/api/v1/runs").status_code == 401


@pytest.mark.extended
def test_superlink_is_unreachable_from_outside_its_pod(centre):
    listening = centre.kube.get("Service", "fl-server", NAMESPACE)["spec"]["ports"]
    assert {port["port"] for port in listening} == {8081, 8444}
    with socket.socket() as probe:
        probe.settimeout(3)
        assert probe.connect_ex((centre.pod()["status"]["podIP"], 8000)) != 0


@pytest.mark.extended
def test_the_centres_keys_are_private(centre):
    modes = centre.inside("find", HOME, "-name", "*.key", "-printf", "%m %U %P\\n").split("\n")
    found = [line.split() for line in modes if line]
    assert len(found) >= 3
    assert {(mode, user) for mode, user, _ in found} == {("600", "10001")}, found


@pytest.mark.extended
def test_the_charts_hook_applies_refuses_rolls_back_and_prunes_pipelines(centre):
    kube, server_pod = centre.kube, centre.pod()["metadata"]["uid"]
    centre.inside(
        "sh",
        "-c",
        "[ -e /tmp/gitops ] || fl server user add gitops --role operator --project default --out /tmp/gitops",
    )
    token = centre.inside("cat", "/tmp/gitops")
    secret = {"metadata": {"name": "gitops"}, "stringData": {"token": token, "ca.crt": centre.ca.read_text()}}
    kube.core.create_namespaced_secret(NAMESPACE, secret)

    def upgrade(**definitions):
        """Upgrade the release, which waits for the hook, and return the revision."""
        out = centre.install("--timeout", "180s", pipelines={"existingSecret": "gitops", "definitions": definitions})
        return re.search(r"REVISION: (\d+)", out)[1]

    def schedules():
        rows = centre.api("/api/v1/pipelines").raise_for_status().json()
        assert {(row["author"], row["source"]) for row in rows} <= {("gitops", f"helm/{NAMESPACE}/fl-server")}
        return {row["name"]: row["schedule"] for row in rows}

    def pipeline(schedule):  # suspended, so that it never occupies the other tests' sites
        return f'schedule = "{schedule}"\nsuspend = true\n[run.task]\nname = "digits"\n'

    def hook_log():
        job = kube.get("Job", "fl-server-pipelines", NAMESPACE, "batch/v1")
        (pod,) = kube.pods(NAMESPACE, f"batch.kubernetes.io/controller-uid={job['metadata']['uid']}")
        return kube.logs(NAMESPACE, pod["metadata"]["name"])

    try:
        revision = upgrade(weekly=pipeline("0 20 * * FRI"))
        assert schedules() == {"weekly": "0 20 * * FRI"}

        with pytest.raises(AssertionError, match="post-upgrade"):
            upgrade(weekly=pipeline("0 21 * * FRI"), invalid=pipeline("0 25 * * FRI"))
        assert re.search(r"invalid\.toml: .*schedule", hook_log()), hook_log()
        assert schedules() == {"weekly": "0 20 * * FRI"}

        upgrade()
        assert schedules() == {}
        helm("rollback", "fl-server", revision, "-n", NAMESPACE, "--timeout", "180s")
        assert schedules() == {"weekly": "0 20 * * FRI"}
        assert centre.pod()["metadata"]["uid"] == server_pod
    except AssertionError as err:
        raise AssertionError(f"{err}\n{centre.tell()}") from err
    finally:
        centre.install()
        centre.api("/api/v1/pipelines/weekly", "DELETE")
        kube.delete("Secret", "gitops", NAMESPACE)


def test_helm_test_passes_for_centre_and_site(centre, fleet):
    assert "Phase:          Succeeded" in helm("test", "fl-server", "-n", NAMESPACE)
    said = helm("test", "site", "-n", "fl-system-berlin")
    assert said.count("Phase:          Succeeded") == 3, said


def test_a_secure_smoke_run_that_is_submitted_through_kubectl_completes_in_task_pods(fleet, tmp_path):
    kubectl = (str(program("kubectl")), "--kubeconfig", str(KUBECONFIG), "-n", NAMESPACE, "exec", "-i")
    command = (*kubectl, "deployment/fl-server", "-c", "server", "--", "fl")
    centre = CentreCommand(CentreSection(command=command, home=HOME))
    assert {name for name, site in centre.sites().items() if site.is_online} == set(SITES)
    (tmp_path / "smoke.toml").write_text(RUN.format(rounds=2))
    assert centre.smoke(tmp_path / "smoke.toml", SITES, 500) == "", fleet.describe()
    for site in SITES:
        (pod,) = fleet.kube.list("Pod", f"fl-tasks-{site}", selector=f"app.kubernetes.io/managed-by={MANAGED_BY}")
        assert pod["metadata"]["ownerReferences"][0]["kind"] == "ServiceAccount"


@pytest.mark.extended
def test_an_upgrade_and_a_rollback_of_the_centre_during_a_run_lose_no_round(centre, fleet):
    changes = (
        lambda: centre.install(podAnnotations={"example.org/upgrade": uuid.uuid4().hex}),
        lambda: helm("rollback", "fl-server", "-n", NAMESPACE),
    )
    with fleet.held_run(3) as run:
        for number, change in enumerate(changes, 2):
            run.reach(number)
            old = centre.pod()["metadata"]["name"]
            change()
            centre.kube.wait_gone("Pod", old, NAMESPACE)
        run.finish()
    assert "run completed: 3 " in run.output
    centre.wait_ready()
