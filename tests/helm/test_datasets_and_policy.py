"""The site chart's named datasets and initial policy."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from edge.cluster import owner_files
from edge.cluster.owner_files import with_analyses
from edge.fleet.config import Fleet
from edge.fleet.desired_state import chart_values
from edge.owner import datasets
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.datasets import Mount, mounts_for
from fl.config import load
from fl.config.toml import parse_toml
from fl.config.yaml import dump_yaml, read_yaml
from fl.policy.loader import Policy
from tests.helm.test_platforms import SCANS, config_file, notes
from tests.support.charts import HELM, NEWEST, ROOT, containers, manifests, only, refusal
from tests.support.policies import STRICT

HEART = f"{SCANS},datasets[0].name=heart,datasets[0].volume=scans"
SIGNED = f"policy.publicKey={'ab' * 32}"


def declared(documents):
    return datasets.parse(only(documents, "ConfigMap")["data"]["datasets.toml"], Path("datasets.toml"))


def enrol_arguments(documents, root):
    """Run the init container's script in a directory, and return the arguments of its fl site enrol."""
    enrol = next(container for name, container in containers(documents) if name.endswith("/enrol"))
    assert str(owner_files.MOUNTED_POLICY.parent) in [mount["mountPath"] for mount in enrol["volumeMounts"]]
    script = re.sub("/var/lib/fedfleet", rf"{root}\g<0>", enrol["command"][-1]).replace("exec fl", "echo")
    return subprocess.run([*enrol["command"][:-1], script], check=True, capture_output=True, text=True).stdout


def test_every_key_of_a_dataset_reaches_the_site(tmp_path):
    documents = manifests("fl-site", "warm")
    found = declared(documents)
    assert (found["default"].path, found["default"].columns) == (Path("/data/scans"), None)
    heart = found["heart_2025"]
    assert (heart.path, heart.description) == (Path("/data/scans/tables/heart"), 'Cardiology admissions, "2025"')
    assert (heart.columns, heart.id_column) == (("age", "glucose", "sex"), "patient")
    assert (heart.projects, heart.population) == (("cardio",), "adults")
    assert heart.task.rename == {"glucose": {"column": "glu", "factor": 18.02}}
    assert (heart.task.missing_values, heart.task.header) == ((-999,), ("patient", "age", "glu", "sex"))
    assert heart.task.value_map["sex"]["male"] == "M"
    assert "--datasets /etc/fedfleet/site/datasets.toml" in enrol_arguments(documents, tmp_path)


def test_an_empty_list_allows_nothing():
    assert declared(manifests("fl-site", "minimal", NEWEST, "--set-json", "datasets=[]")) == {}
    entry = {"name": "heart", "volume": "scans", "columns": [], "projects": []}
    documents = manifests("fl-site", "minimal", NEWEST, "--set", SCANS, "--set-json", f"datasets={json.dumps([entry])}")
    assert (declared(documents)["heart"].columns, declared(documents)["heart"].projects) == ((), ())


def test_a_site_without_optional_values_is_strict_and_declares_no_data(tmp_path):
    documents = manifests("fl-site")
    assert set(only(documents, "ConfigMap")["data"]) == {"site.toml", "pods.toml"}
    assert "data_dir" not in config_file(documents, "site.toml")
    assert enrol_arguments(documents, tmp_path).endswith("/site.toml --initial-policy strict\n")


@pytest.mark.parametrize(
    ("values", "data_dir"),
    [
        (SCANS, "/data/scans"),
        (f"{SCANS},site.dataDir=/data/scans/a", "/data/scans/a"),
        (f"{SCANS},wheelhouse.volume=scans", None),
        (HEART, None),
    ],
)
def test_only_what_the_owner_wrote_becomes_the_default_dataset(values, data_dir):
    documents = manifests("fl-site", "minimal", NEWEST, "--set", values)
    assert config_file(documents, "site.toml").get("data_dir") == data_dir


@pytest.mark.parametrize(("version", "expected"), [("1.30.0", None), ("1.31.0", "IfPossible")])
def test_mounts_below_the_data_are_read_only_where_kubernetes_can_do_that(version, expected):
    site = next(one for name, one in containers(manifests("fl-site", "warm", version)) if name.endswith("/site"))
    mounts = [mount for mount in site["volumeMounts"] if mount["name"].startswith("data-")]
    assert {(mount["readOnly"], mount.get("recursiveReadOnly")) for mount in mounts} == {(True, expected)}


@pytest.mark.parametrize(("value", "preset"), [("", "strict"), ("strict", "strict"), ("open", "open")])
def test_only_a_written_value_opens_a_new_site(tmp_path, value, preset):
    documents = manifests("fl-site", "minimal", NEWEST, "--set", f"policy.initial={value}")
    assert enrol_arguments(documents, tmp_path).endswith(f" --initial-policy {preset}\n")


def test_a_new_pod_keeps_the_policy_that_the_site_wrote_for_itself(tmp_path):
    policy = tmp_path / "var/lib/fedfleet/site/policy.toml"
    policy.parent.mkdir(parents=True)
    policy.write_text(STRICT)
    enrol_arguments(manifests("fl-site"), tmp_path)
    assert policy.read_text() == STRICT


def test_an_unknown_preset_is_refused_with_the_step_to_take():
    assert "add --set policy.initial=strict" in refusal("fl-site", "--set", "policy.initial=safe")


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ("datasets[0].volume=labels", 'the volume of dataset heart is "labels", which is not an entry of data'),
        ("datasets[0].subPath=a/../..", "must be relative to the volume"),
        ("datasets[0].subPath=/etc", "must be relative to the volume"),
        ("datasets[0].name=Heart", "datasets/0/name"),
        ("datasets[1].name=heart,datasets[1].volume=scans", 'two entries named "heart"'),
        ("site.rename.crp=c", "move them into the entries of datasets"),
    ],
)
def test_an_invalid_dataset_is_refused(values, words):
    assert words in refusal("fl-site", "--set", f"{HEART},{values}")


@pytest.mark.parametrize("preset", sorted(path.name for path in (HELM / "fl-site/presets").iterdir()))
def test_a_preset_keeps_the_strict_policy_and_the_claim(tmp_path, preset):
    documents = manifests("fl-site", "minimal", NEWEST, "--values", str(HELM / "fl-site/presets" / preset))
    assert only(documents, "PersistentVolumeClaim", "-home")["metadata"]["annotations"]["helm.sh/resource-policy"]
    assert enrol_arguments(documents, tmp_path).endswith(" --initial-policy strict\n")


def test_the_initial_policy_allows_the_listed_analyses(tmp_path):
    documents = manifests("fl-site", "minimal", NEWEST, "--set", "policy.analyses={glm,cox}")
    assert enrol_arguments(documents, tmp_path).endswith(" strict --initial-analysis glm --initial-analysis cox\n")
    (path := tmp_path / "policy.toml").write_text(with_analyses(STRICT, ["glm", "cox"]))
    assert Policy.from_file(path).analyses.allow == ("glm", "cox")
    assert "extends the initial policy" in refusal("fl-site", "--set", f"policy.analyses={{glm}},{SIGNED}")
    assert "allows every analysis" in refusal("fl-site", "--set", "policy.initial=open,policy.analyses={glm}")
    assert "policy/analyses/0" in refusal("fl-site", "--set", "policy.analyses={lasso}")


def test_the_notes_describe_the_strict_policy_as_it_is():
    policy = Policy.from_tables(parse_toml(STRICT, "strict"))
    text = notes("fl-site", HEART)
    assert "custom code waits for the owner" in text
    assert f"at least {policy.data.min_rows} rows" in text
    assert f"counts below {policy.data.min_cell} are" in text
    assert "heart: volume scans" in text
    assert "lost with the pod" not in text


@pytest.mark.parametrize("values", ["policy.initial=open", SIGNED])
def test_the_notes_claim_no_policy_that_is_not_installed(values):
    text = notes("fl-site", f"{values},storage.persistent=false")
    assert "gets the strict policy" not in text
    assert "the egress log and approvals are lost with the pod" in text


def test_the_example_fleet_gives_each_dataset_its_own_mount(tmp_path):
    fleet = Fleet.from_dict(read_yaml(ROOT / "examples/fleet/fleet.yaml"))
    (tmp_path / "values.yaml").write_text(dump_yaml(chart_values(fleet, fleet.site("berlin"), ())))
    documents = manifests("fl-site", "minimal", NEWEST, "--values", str(tmp_path / "values.yaml"))
    mounts = load(PodConfig, config_file(documents, "pods.toml")).mounts
    assert {name: mounts_for(mounts, dataset.path) for name, dataset in declared(documents).items()} == {
        "sepsis": (Mount("data-records", "/data/records/sepsis", "sepsis"),),
        "sepsis-icu": (Mount("data-records", "/data/records/icu", "icu"),),
    }
