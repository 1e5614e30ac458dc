"""The example fleet file and bundle on a real cluster."""

import pytest

from edge.policy import SAFE_POLICY
from edge.runner.pods.spec import MANAGED_BY
from tests.support import proxies
from tests.support.cluster.hospitals import SITES, Hospitals, example_files
from tests.support.fleet import hosts

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(bool(hosts.missing()), reason=hosts.missing()),
    proxies.needs_squid,
    proxies.needs_haproxy,
]

REGRESSION = """
[run]
dataset = "sepsis"

[task]
name = "glm"
target = "sepsis"
classes = ["no", "yes"]
columns = ["age", "crp"]

[secagg]
"""


@pytest.fixture(scope="module")
def hospitals(kube, task_image, site_image, tmp_path_factory):
    # The initial policy is what a preset adds. The fleet's ConfigMap takes precedence until a test deletes it.
    values = {"policy": {"initial": "safe"}}
    files = example_files()
    files["policy.toml"] = files["policy.toml"].replace("[privacy]\n", '[analyses]\nallow = ["glm"]\n\n[privacy]\n', 1)
    with Hospitals(kube, tmp_path_factory.mktemp("operator"), files, values=values) as made:
        made.apply("--force")
        made.first_run = made.run("fl run start secure.toml")
        (made.folder / "glm.toml").write_text(REGRESSION)
        made.regression = made.run("fl run start glm.toml")
        yield made


def task_pod(hospitals, site):
    (pod,) = hospitals.kube.pods(f"fl-hospital-tasks-{site}", f"app.kubernetes.io/managed-by={MANAGED_BY}")
    return pod


def visible_data(hospitals, pod):
    return hospitals.kube.run(
        pod["metadata"]["namespace"], pod["metadata"]["name"], "find", "/data", "-type", "f"
    ).split()


def test_the_example_ends_with_secure_rounds_in_task_pods_that_mount_one_dataset(hospitals):
    assert "round 2: 3 sites" in hospitals.first_run
    assert "run completed: 2 of 2 rounds" in hospitals.first_run
    for site in SITES:
        pod = task_pod(hospitals, site)
        assert pod["spec"]["containers"][0]["image"].startswith("registry.example.org/fl-site-torch")
        assert visible_data(hospitals, pod) == ["/data/records/sepsis/patients.csv"]

    text = (hospitals.folder / "secure.toml").read_text().replace('dataset = "sepsis"', 'dataset = "sepsis-icu"')
    (hospitals.folder / "icu.toml").write_text(text.replace("rounds = 2", "rounds = 1"))
    assert "run completed: 1 of 1 round" in hospitals.run("fl run start icu.toml")
    assert visible_data(hospitals, task_pod(hospitals, "berlin")) == ["/data/records/icu/patients.csv"]
    assert "sepsis-icu" in hospitals.as_owner("berlin", "dataset", "list")


def test_a_regression_is_fitted_from_masked_sums_in_task_pods(hospitals):
    assert "run completed" in hospitals.regression
    assert "odds ratio" in hospitals.regression
    assert "rows used 1,200" in " ".join(hospitals.regression.split())


def test_the_egress_log_and_the_policy_survive_an_upgrade_and_a_restart(hospitals):
    kube, namespace = hospitals.kube, "fl-hospital-berlin"

    def read(name):
        return kube.run(namespace, hospitals.pod("berlin"), "cat", f"/var/lib/fedfleet/site/{name}", container="site")

    def wait_for_new_pod(old):
        kube.wait(lambda: hospitals.pod("berlin") not in (None, old), "a new pod", 240, [namespace])

    log, pod = hospitals.as_owner("berlin", "log", "--json"), hospitals.pod("berlin")
    assert '"sepsis"' in log
    kube.wait(lambda: "egress-head.json" in kube.get("Secret", "fl-site-identity", namespace)["data"], "the log's head")

    hospitals.values = {"podAnnotations": {"example.org/upgrade": "1"}}
    hospitals.write_fleet_file()
    hospitals.apply("--force", "--site", "berlin")
    wait_for_new_pod(pod)
    assert hospitals.as_owner("berlin", "log", "--json") == log
    assert read("policy.toml") == (hospitals.folder / "policy.toml").read_text()

    kube.delete("ConfigMap", "fl-site-policy", namespace)
    kube.delete("Pod", pod := hospitals.pod("berlin"), namespace)
    wait_for_new_pod(pod)
    assert hospitals.as_owner("berlin", "log", "--json") == log
    assert read("policy.toml") == SAFE_POLICY

    assert "run completed: 2 of 2 rounds" in hospitals.run("fl run start secure.toml")
    assert len(hospitals.as_owner("berlin", "log", "--json")) > len(log)
    hospitals.as_owner("berlin", "log", "--verify")
