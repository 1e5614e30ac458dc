"""One fleet over SSH on a real cluster, behind Squid and HAProxy, from its installation to its removal.

The operator installs it by the tutorial, and later upgrades it to the example's fleet file.
"""

import datetime
import json
import re
import time
import uuid

import onnxruntime
import psutil
import pytest

from edge.runner.executors.pods.spec import MANAGED_BY
from fl.privacy import ledger
from tests.support import proxies, walkthrough
from tests.support.cluster.held_run import HeldRun, app_digest
from tests.support.cluster.hospitals import APPROVAL, CENTRE, LOGIN, SITES, TUTORIAL, Hospitals, example_files
from tests.support.cluster.sites import helm
from tests.support.fleet import hosts

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(2400), pytest.mark.extended]

CERTIFICATE_S = 120
AS_OWNER = [step.text for step in walkthrough.steps(TUTORIAL) if step.text.startswith("kubectl")]
REGRESSION = """
[run]
dataset = "sepsis"

[task]
name = "study"
categories = { sepsis = ["no", "yes"] }

[[task.analyses]]
id = "adjusted"
name = "glm"
target = "sepsis"
columns = ["age", "crp"]

[[task.analyses]]
id = "inflammation"
name = "glm"
family = "gaussian"
formula = "crp ~ age"
"""


@pytest.fixture(scope="module")
def hospitals(kube, task_image, site_image, tmp_path_factory):
    with Hospitals(kube, tmp_path_factory.mktemp("operator"), CERTIFICATE_S) as made:
        yield made


@pytest.fixture(scope="module")
def installation(hospitals):
    """The output of the tutorial's rollout."""
    waiting = set()

    def check_that_helm_does_not_wait(output):
        for site in set(re.findall(r"(\w+) is waiting for approval", output)) - waiting:
            waiting.add(site)
            assert statuses(hospitals, site) == ["deployed"]

    hospitals.write_fleet_file(file="small.yaml")  # the hosts have less disk than the default requires
    hospitals.run("fl fleet doctor small.yaml")
    hospitals.run("fl fleet plan fleet.yaml", status=2)
    output = hospitals.apply(watch=check_that_helm_does_not_wait, command=hospitals.page.take("fl fleet apply"))
    _, fingerprint, executed = APPROVAL.findall(output)[0]
    hospitals.page.substitutions["3f9c-01d2-88ab-42ee-7c10"] = fingerprint
    assert hospitals.page.take("fl server site approve").strip() == executed
    assert waiting == set(SITES)
    return output


@pytest.fixture(scope="module")
def long_certificates(hospitals, installation):
    """Certificates that outlast a failed release."""
    hospitals.lengthen_certificates()
    while (left_s := min(certificates_left_s(hospitals).values())) <= CERTIFICATE_S:
        assert left_s > 0
        time.sleep(10)


@pytest.fixture(scope="module")
def upgrade(hospitals, long_certificates):
    """The upgrade to the example during a run. Returns the outputs of both, and Berlin's earlier egress log."""
    kube, files = hospitals.kube, example_files()
    policy = files["policy.toml"].replace("[privacy]\n", '[analyses]\nallow = ["glm"]\n\n[privacy]\n', 1)
    policy = policy.replace("allow = []", f'allow = ["{app_digest()}"]')
    old = {site: hospitals.ready_pod(site) for site in SITES}
    for site, pod in old.items():  # as the owners, because the fleet never replaces a policy
        kube.patch("ConfigMap", "fl-site-policy", {"data": {"policy.toml": policy}}, f"fl-{site}")
        # A change to the pod makes the kubelet update its volumes now.
        kube.patch("Pod", pod, {"metadata": {"annotations": {"example.org/policy": "2"}}}, f"fl-{site}")
    hospitals.use_example(files | {"policy.toml": policy})
    kube.wait(lambda: all(policy_of(hospitals, site) == policy for site in SITES), "the new policies")
    log = egress_log(hospitals)

    def approve():  # the tutorial's dataset does not declare the run's classes
        hospitals.approve_study(*AS_OWNER)

    # Each wave waits for one round to close, and replaces its site's pod in the next.
    with HeldRun(hospitals, files["secure.toml"], 2 * len(SITES) + 1, hospitals.folder, approve) as run:

        def release_rounds(output):
            for number in re.findall(r"waiting for round (\d+) of", output):
                run.gate.allow(int(number))
            for site in [site for site, pod in old.items() if not kube.get("Pod", pod, f"fl-{site}")]:
                del old[site]
                run.gate.allow(run.gate.allowed + 1)

        rollout = hospitals.apply(watch=release_rounds)
        assert not old, rollout
        assert "run completed" not in run.output
        run.finish()
    return {"rollout": rollout, "run": run.output, "log": log}


def statuses(hospitals, site):
    """Return the status of each revision of a site's release, oldest first."""
    labels = [it["metadata"]["labels"] for it in hospitals.kube.list("Secret", f"fl-{site}", selector="owner=helm")]
    return [it["status"] for it in sorted(labels, key=lambda it: int(it["version"]))]


def assert_rolled_back(site):
    last = json.loads(helm("history", "fl-site", "-n", f"fl-{site}", "-o", "json"))[-1]
    assert (last["status"], last["description"].split()[0]) == ("deployed", "Rollback"), last


def certificates_left_s(hospitals):
    return {
        entry["site"]: datetime.datetime.fromisoformat(entry["certificate_expires"]).timestamp() - time.time()
        for entry in json.loads(hospitals.run("fl server site list --json"))
    }


def policy_of(hospitals, site):
    file = "/var/lib/fedfleet/site/policy.toml"
    return hospitals.kube.run(f"fl-{site}", hospitals.ready_pod(site), "cat", file, container="site")


def egress_log(hospitals):
    return json.loads(hospitals.as_owner("berlin", "log", "--json"))


def task_pod(hospitals, site, *, besides=None):
    pods = hospitals.kube.pods(f"fl-{site}-tasks", f"app.kubernetes.io/managed-by={MANAGED_BY}")
    (pod,) = [pod for pod in pods if pod["metadata"]["name"] != besides]
    return pod


def visible_data(hospitals, pod):
    return hospitals.kube.run(
        pod["metadata"]["namespace"], pod["metadata"]["name"], "find", "/data", "-type", "f"
    ).split()


def test_hosts_have_no_internet(hospitals):
    for host in hospitals.hosts:
        assert host.file("/etc/resolv.conf").read_text() == ""
        assert "default" not in hosts.run("ip", "-n", host.netns, "route").stdout


def test_the_doctor_names_the_issuer_of_a_tls_inspecting_proxy(hospitals):
    with hospitals.proxy(login=LOGIN, inspect=True) as inspecting:
        hospitals.write_fleet_file(lyon_proxy=inspecting, file="inspected.yaml")
        output = hospitals.run("fl fleet doctor inspected.yaml --site lyon || echo failed")
    assert proxies.INSPECTION_CA in " ".join(output.split()), output
    assert "TLS inspection" in output
    assert output.endswith("failed\n")


def test_sites_whose_only_way_out_is_a_proxy_are_rolled_out_and_enrol(hospitals, installation):
    assert "smoke run smoke.toml with berlin\n" in installation
    for site in SITES:
        assert statuses(hospitals, site) == ["deployed"]
        assert hospitals.kube.get("Secret", "fl-site-join", f"fl-{site}") is None
    assert hospitals.run("fl fleet plan fleet.yaml").count("up to date") == len(SITES)
    assert CENTRE in hospitals.balancer.server_names()  # its only route
    assert {request.user for request in hospitals.lyon_proxy.requests() if request.status == 200} == {"lyon"}
    password = LOGIN.partition(":")[2]
    assert password not in installation + hospitals.describe() + json.dumps(hospitals.kube.list("ConfigMap"))


def test_the_gate_runs_the_conformance_test_at_each_site(installation):
    for site in SITES:
        assert re.search(rf"^{site}: conformance checks passed: task, .*dataset sepsis", installation, re.MULTILINE), (
            installation
        )


def test_the_tutorial_ends_with_secure_rounds_of_the_readers_code_in_task_pods(hospitals, installation):
    page = hospitals.page
    with_task_pods = set()

    def find_task_pods():
        for site in SITES:
            pods = hospitals.kube.pods(f"fl-{site}-tasks", f"app.kubernetes.io/managed-by={MANAGED_BY}")
            if "/data/sepsis" in json.dumps(pods):
                with_task_pods.add(site)

    page.run("fl run check")
    commands = [page.take(start) for start in ("fl run start", "kubectl", "kubectl")]
    output, reviews = hospitals.run_study(*commands, watch=find_task_pods)
    assert all("def read(site):" in reviews[site] for site in SITES)
    assert "run completed: 3 of 3 rounds" in output
    assert with_task_pods == set(SITES)
    name = re.search(r"\d[\w-]*-sepsis", output)[0]
    run = json.loads(hospitals.run(f"fl run show {name} --json"))
    assert run["is_secure"]
    assert [round_["survivors"] for round_ in run["rounds"]] == [3, 3, 3]

    assert name in page.run("fl model list")
    page.substitutions["MODEL"] = run["models"][-1]
    page.run("fl model export")
    page.finish()
    model = onnxruntime.InferenceSession(hospitals.folder / "sepsis.onnx")
    (probabilities,) = model.run(["probabilities"], {"input": [[0.0, -1.5], [0.0, 1.5]]})  # a CRP of 13, and of 187
    assert probabilities[0, 1] < 0.2 < 0.8 < probabilities[1, 1]


def test_one_command_brings_back_an_expired_site_with_its_keys_and_privacy_ledger(hospitals, installation):
    private = example_files()["secure.toml"] + "[privacy]\nepsilon = 4.0\n"
    (hospitals.folder / "private.toml").write_text(private)
    hospitals.run_study("fl run start private.toml", *AS_OWNER)
    ledger_file = hospitals.state_file("lyon", f"secagg/{ledger.FILE}")
    # Only the TLS key is replaced. The roster names the identity key, and SuperLink the node key.
    kept = [ledger_file, *(hospitals.state_file("lyon", name) for name in ("keys/node.key", "secagg/identity.key"))]
    before = [path.read_bytes() for path in kept]
    assert all(before)

    hospitals.lyon_proxy.stop()
    try:
        hospitals.lengthen_certificates()
        left_s = certificates_left_s(hospitals)["lyon"]
        assert left_s <= CERTIFICATE_S
        time.sleep(max(left_s + 1, 0))
        assert certificates_left_s(hospitals)["lyon"] < 0
    finally:
        hospitals.lyon_proxy.start()
    hospitals.apply("--site", "lyon")

    assert certificates_left_s(hospitals)["lyon"] > 0
    after = [path.read_bytes() for path in kept]
    assert after == before  # the rollout's smoke run has no noise, but its synthetic dataset has a ledger of its own
    assert "round 2: 3 sites" in hospitals.run("fl run start private.toml")
    assert ledger_file.read_bytes().startswith(after[0])
    assert ledger_file.stat().st_size > len(after[0])


def test_a_missing_image_stops_at_the_canary_and_is_rolled_back(hospitals, long_certificates):
    others = [statuses(hospitals, site) for site in SITES[1:]]
    hospitals.write_fleet_file(release_s=45, image={"digest": f"sha256:{0:064}", "pullPolicy": "Never"})
    hospitals.apply(status=1)
    assert_rolled_back("berlin")
    assert [statuses(hospitals, site) for site in SITES[1:]] == others
    assert f"{0:064}" not in json.dumps(hospitals.kube.get("Pod", hospitals.ready_pod("berlin"), "fl-berlin"))


def test_a_helm_that_is_killed_in_the_middle_is_recovered(hospitals, long_certificates):
    killed = []

    def kill_helm(_):
        if not killed and statuses(hospitals, "berlin")[-1] == "pending-upgrade":
            at_host = psutil.Process(hospitals.hosts[0].process.pid).children(recursive=True)
            killed.extend(process for process in at_host if process.name() == "helm")
            killed[0].kill()

    hospitals.write_fleet_file(podAnnotations={"example.org/release": uuid.uuid4().hex})
    hospitals.apply(status=1, watch=kill_helm)
    assert killed
    assert_rolled_back("berlin")


def test_an_upgrade_of_all_sites_during_a_run_loses_no_round(hospitals, upgrade):
    assert "wave canary: waiting for round 1 " in upgrade["rollout"]
    assert "run completed: 7 " in upgrade["run"]
    assert all(f"{site}: conformance checks passed: " in upgrade["rollout"] for site in SITES), upgrade["rollout"]
    assert [statuses(hospitals, site)[-1] for site in SITES] == ["deployed"] * 3


def test_the_example_ends_with_secure_rounds_in_task_pods_that_mount_one_dataset(hospitals, upgrade):
    for site in SITES:
        pod = task_pod(hospitals, site)
        assert pod["spec"]["containers"][0]["image"].startswith("registry.example.org/fl-site-torch")
        assert visible_data(hospitals, pod) == ["/data/sepsis/patients.csv"]

    # The gateway ends a run after five seconds, so its pod may stay beside the next run's for its idle time.
    earlier_name = task_pod(hospitals, "berlin")["metadata"]["name"]
    text = (hospitals.folder / "secure.toml").read_text().replace('dataset = "sepsis"', 'dataset = "sepsis-icu"')
    (hospitals.folder / "icu.toml").write_text(text.replace("rounds = 2", "rounds = 1"))
    assert "run completed: 1 of 1 round" in hospitals.run("fl run start icu.toml")
    new_pod = task_pod(hospitals, "berlin", besides=earlier_name)
    assert visible_data(hospitals, new_pod) == ["/data/records/icu/patients.csv"]
    assert "sepsis-icu" in hospitals.as_owner("berlin", "dataset", "list")


def test_a_regression_is_fitted_from_masked_sums_in_task_pods(hospitals, upgrade):
    (hospitals.folder / "glm.toml").write_text(REGRESSION)
    output = hospitals.run("fl run start glm.toml")
    assert "run completed" in output
    assert "odds ratio" in output
    assert "inflammation: Linear regression of crp" in output
    assert " ".join(output.split()).count("rows used 1,200") == 2


def test_the_egress_log_and_the_policy_survive_an_upgrade_and_a_restart(hospitals, upgrade):
    kube, namespace = hospitals.kube, "fl-berlin"
    log = egress_log(hospitals)
    assert '"sepsis"' in json.dumps(upgrade["log"])
    assert log[: len(upgrade["log"])] == upgrade["log"]
    policy = (hospitals.folder / "policy.toml").read_text()
    assert policy_of(hospitals, "berlin") == policy
    kube.wait(lambda: "egress-head.json" in kube.get("Secret", "fl-site-identity", namespace)["data"], "the log's head")

    kube.delete("ConfigMap", "fl-site-policy", namespace)
    kube.delete("Pod", hospitals.ready_pod("berlin"), namespace)
    assert egress_log(hospitals) == log
    with pytest.raises(AssertionError, match=r"may\s+have\s+had\s+limits"):
        hospitals.as_owner("berlin", "policy", "check")

    metadata = {"name": "fl-site-policy", "namespace": namespace}
    kube.core.create_namespaced_config_map(namespace, {"metadata": metadata, "data": {"policy.toml": policy}})
    kube.delete("Pod", hospitals.ready_pod("berlin"), namespace)
    assert policy_of(hospitals, "berlin") == policy
    log = egress_log(hospitals)

    assert "run completed: 2 of 2 rounds" in hospitals.run("fl run start secure.toml")
    assert len(egress_log(hospitals)) > len(log)
    hospitals.as_owner("berlin", "log", "verify")


def test_a_fleet_that_is_removed_leaves_nothing_in_the_cluster(hospitals, installation):
    hospitals.run("fl fleet remove fleet.yaml --yes")
    for namespace in hospitals.namespaces:
        hospitals.kube.wait_gone("Namespace", namespace)
