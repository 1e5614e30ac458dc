"""The charts in a cluster that others manage: as dependencies, with groups, Secrets, a patch and large tasks."""

import json
import re
import shutil
import subprocess

import pytest
import yaml

from edge.fleet.config import Fleet
from edge.fleet.desired_state import chart_values
from fl.config.yaml import dump_yaml, read_yaml
from tests.helm.test_platforms import config_file, notes, render, task_pod
from tests.support import charts
from tests.support.charts import HELM, NEWEST, ROOT, manifests, only

MANAGED = yaml.safe_load((HELM / "fl-site/ci/managed.yaml").read_text())


@pytest.mark.parametrize("is_enabled", [True, False])
@pytest.mark.parametrize("chart", charts.make.CHARTS)
def test_a_chart_renders_the_same_as_a_dependency(tmp_path, chart, is_enabled):
    shutil.copytree(HELM / chart, tmp_path / "charts" / chart)
    dependency = {"name": chart, "version": "*", "condition": f"{chart}.enabled"}
    wrapper = {"apiVersion": "v2", "name": "wrapper", "version": "1.0.0", "dependencies": [dependency]}
    values = yaml.safe_load((HELM / chart / "ci/minimal.yaml").read_text()) | {"enabled": is_enabled}
    (tmp_path / "Chart.yaml").write_text(json.dumps(wrapper))
    (tmp_path / "values.yaml").write_text(json.dumps({"global": {"team": "a"}, chart: values}))
    argv = [charts.tools.program(), "template", "fl", tmp_path, "-n", "fl-system", "--kube-version", NEWEST]
    text = subprocess.check_output(argv, text=True)
    assert tuple(filter(None, yaml.load_all(text, charts.LOADER))) == (manifests(chart) if is_enabled else ())


def test_tasks_get_the_groups_of_the_data_and_of_the_gpu_in_both_modes():
    assert task_pod(manifests("fl-site", "managed"))["securityContext"]["supplementalGroups"] == [2000, 1000730000]
    values = "podSecurity.supplementalGroups={2000,44},gpu.count=1,gpu.groups={44,109}"
    warm = only(render("fl-site", f"{values},runner.mode=warm"), "Deployment")["spec"]["template"]["spec"]
    for pod in (warm, task_pod(render("fl-site", values))):
        assert pod["securityContext"]["supplementalGroups"] == [2000, 44, 109]


def test_the_patch_reaches_a_task_pod_with_its_integers_and_empty_tables():
    pod = task_pod(manifests("fl-site", "managed"))
    affinity = MANAGED["tasks"]["podPatch"]["spec"]["affinity"]
    assert json.dumps(pod["affinity"], sort_keys=True) == json.dumps(affinity, sort_keys=True)
    assert pod["volumes"][-1] == {"name": "cache", "emptyDir": {}}


@pytest.mark.parametrize(("removed", "key"), [("datasets", "podPatch"), ("tasks.podPatch", "dataset heart")])
def test_mode_warm_refuses_what_only_task_pods_can_do(removed, key):
    with pytest.raises(charts.RefusedError, match=f"{key} needs runner.mode pod"):
        render("fl-site", f"runner.mode=warm,{removed}=null", "managed")


def test_only_a_namespace_with_the_owners_secrets_outlasts_the_release():
    assert "annotations" not in only(manifests("fl-site"), "Namespace")["metadata"]
    for documents in (manifests("fl-site", "managed"), render("fl-site", "tasks.imagePullSecrets={registry}")):
        assert only(documents, "Namespace")["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"


@pytest.mark.parametrize(
    ("requested", "limit", "raised"),
    [
        ("cpu=8000m", "4Gi", {}),
        ("cpu=16", "4Gi", {"requests.cpu": "24"}),
        ("memory=16Gi", "16Gi", {}),
        ("memory=100G", "100G", {"requests.memory": "126Gi", "limits.memory": "158Gi"}),
    ],
)
def test_default_bounds_grow_until_a_task_fits(requested, limit, raised):
    documents = render("fl-site", f"tasks.resources.requests.{requested}")
    default = only(manifests("fl-site"), "ResourceQuota")["spec"]["hard"]
    assert only(documents, "ResourceQuota")["spec"]["hard"] == default | raised
    assert config_file(documents, "pods.toml")["limits"] == {"memory": limit}


@pytest.mark.parametrize(
    ("values", "words"),
    [
        (r"tasks.quota.hard.requests\.cpu=500m", "needs 1 of requests.cpu with a quota of 500m"),
        (r"tasks.quota.hard.limits\.cpu=4", "set tasks.resources.limits.cpu"),
        ("tasks.resources.limits.memory=512Mi", "requests 1Gi of memory with a limit of 512Mi"),
        ("tasks.resources.requests.memory=2000000000,tasks.quota.hard.memory=1G", "needs 2000000000 of memory"),
        ("tasks.limitRange.max.memory=2Gi", "raise tasks.limitRange.max.memory"),
    ],
)
def test_the_owners_own_bound_stays_and_gets_a_warning(values, words):
    assert words in notes("fl-site", values)
    assert words in charts.text("fl-site", "minimal", NEWEST, "--set", values)


def test_a_default_bound_in_another_unit_stays():
    hard = {"requests.cpu": "8000m", "requests.memory": "32768Mi", "limits.memory": "68719476736", "secrets": "20"}
    values = ["tasks.quota.hard." + key.replace(".", r"\.") + f"={amount}" for key, amount in hard.items()]
    values += [f"tasks.resources.{one}" for one in ("requests.cpu=16", "requests.memory=99Gi", "limits.memory=4096Mi")]
    values += [f"tasks.imagePullSecrets[{index}]=registry-{index}" for index in range(21)]
    documents = render("fl-site", ",".join(values))
    assert only(documents, "ResourceQuota")["spec"]["hard"] == hard | {"pods": "4"}
    assert config_file(documents, "pods.toml")["limits"] == {"memory": "4096Mi"}


@pytest.mark.parametrize(
    ("chart", "key"),
    [
        ("fl-site", "tasks.podPatch.spec.tolerations"),
        ("fl-site", "tasks.podPatch.spec.containers[0].env"),
        ("fl-server", "settings.gateway.listen"),
    ],
)
def test_a_null_in_a_list_is_refused_by_its_key(chart, key):
    with pytest.raises(charts.RefusedError, match=re.escape(f"{key}[0] is null")):
        manifests(chart, "minimal", NEWEST, "--set-json", f"{key}=[null]")


def test_a_fleet_file_passes_the_groups_the_secret_and_the_patch(tmp_path):
    content = read_yaml(ROOT / "examples/fleet/fleet.yaml")
    site = next(site for site in content["sites"] if site["id"] == "berlin")
    site["values"] = {key: MANAGED[key] for key in ("tasks", "podSecurity")}
    site["values"]["datasets"] = [{"name": "heart", "volume": "records", "secret": "heart-db"}]
    fleet = Fleet.from_dict(content)
    (tmp_path / "values.yaml").write_text(dump_yaml(chart_values(fleet, fleet.site("berlin"), ())))
    found = config_file(manifests("fl-site", "minimal", NEWEST, "-f", str(tmp_path / "values.yaml")), "pods.toml")
    assert found["patch"] == MANAGED["tasks"]["podPatch"]
    assert (found["dataset_secrets"], found["groups"]) == ({"heart": "heart-db"}, [2000, 1000730000])
