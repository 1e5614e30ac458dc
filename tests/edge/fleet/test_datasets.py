"""Named datasets and the version 2 policy in a fleet file."""

import tomllib
from pathlib import Path

import pytest
import yaml

from edge.fleet import commands
from edge.fleet.config import Fleet
from edge.fleet.desired_state import DesiredState, chart_values
from edge.fleet.rollout import plan
from fl import cli
from fl.config.yaml import dump_yaml, read_yaml
from fl.errors import ConfigError
from fl.policy.loader import Policy
from tests.edge.fleet.test_desired_state import DATA, build, desired
from tests.support.fleet import made
from tests.support.policies import STRICT

HEART = {"name": "heart", "volume": "records", "sub_path": "heart", "columns": ["age"]}
LUNG = {"name": "lung", "volume": "records"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return build(tmp_path_factory.mktemp("bundle"))


def test_a_site_has_the_default_datasets_or_its_own(folder):
    defaults = DATA | {"datasets": [HEART]}
    state = desired(folder, {}, defaults=defaults)
    assert state.parsed_values["datasets"] == [
        {"name": "heart", "volume": "records", "subPath": "heart", "columns": ["age"]}
    ]
    assert DesiredState.from_dict(state.to_dict()).site.datasets == state.site.datasets
    for own in ([LUNG], []):
        assert desired(folder, {"datasets": own}, defaults=defaults).parsed_values["datasets"] == own
    assert "datasets" not in desired(folder, DATA).parsed_values


def test_a_column_mapping_reaches_the_chart_as_it_is_written(tmp_path):
    entry = LUNG | {"id_column": "id", "value_map": {"smoker": {"yes": ["Y", 1]}}, "missing_values": {"age": [-9]}}
    (tmp_path / "fleet.yaml").write_text(dump_yaml(made.fleet_values({"a": DATA | {"datasets": [entry]}})))
    fleet = Fleet.from_dict(read_yaml(tmp_path / "fleet.yaml"))
    assert yaml.safe_load(dump_yaml(chart_values(fleet, fleet.sites[0], ())))["datasets"] == [
        LUNG | {"idColumn": "id", "valueMap": entry["value_map"], "missingValues": entry["missing_values"]}
    ]


@pytest.mark.parametrize(
    ("site", "words"),
    [
        ({"datasets": [HEART | {"volume": "scans"}]}, "the volume of dataset heart is 'scans', which site a does not"),
        ({"datasets": [HEART | {"sub_path": "../etc"}]}, "must be relative"),
        ({"datasets": [HEART | {"sub_path": "/etc"}]}, "must be relative"),
        ({"datasets": [HEART | {"name": "Heart"}]}, "lower-case letters"),
        ({"datasets": [HEART | {"population": "All people"}]}, "population is 'All people'"),
        ({"datasets": [HEART | {"rename": {"age": {"factor": "two"}}}]}, "dataset heart: .*factor"),
        ({"datasets": [HEART | {"column": []}]}, "unknown key .*column"),
        ({"datasets": [HEART, HEART]}, "two datasets called heart"),
        ({"datasets": [HEART], "values": {"site": {"rename": {"a": "b"}}}}, "does not apply to named datasets"),
    ],
)
def test_an_invalid_dataset_is_refused_when_the_file_is_read(site, words):
    with pytest.raises(ConfigError, match=words):
        Fleet.from_dict(made.fleet_values({"a": DATA | site}))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("version = 2\n[data]\nmin_row = 5\n", "the policy of site a: unknown key"),
        ("[data]\nmin_row = 5\n", "the policy of site a: unknown key"),
        (STRICT[:600], "truncated"),
    ],
    ids=["misspelt", "without a version", "truncated"],
)
def test_an_invalid_policy_is_refused_before_a_host_is_contacted(folder, tmp_path, text, words):
    (tmp_path / "policy.toml").write_text(text[: text.rindex("\n") + 1])
    with pytest.raises(ConfigError, match=words):
        desired(folder, {"policy": str(tmp_path / "policy.toml")})


@pytest.mark.parametrize(
    ("before", "after", "changes"),
    [
        (None, None, None),
        ([HEART], [HEART], None),
        (None, [HEART], ["offer heart"]),
        ([HEART, LUNG], [HEART | {"columns": ["age", "sex"]}], ["change heart", "withdraw lung"]),
        ([HEART], None, ["remove all datasets: tasks can then read all of data"]),
    ],
)
def test_a_plan_lists_the_datasets_that_change(folder, before, after, changes):
    old, new = (desired(folder, DATA | ({} if found is None else {"datasets": found})) for found in (before, after))
    release = {"name": "helm: release fl-site", "commands": []}
    result = {"answers": {"TextOf(values)": old.values}, "changes": [release]}
    assert plan.planned(new, result, "").changes.get("datasets") == changes


def test_the_example_policy_is_the_strict_policy_with_stricter_limits():
    path = Path(__file__).parents[3] / "examples/fleet/policy.toml"
    expected = tomllib.loads(STRICT)
    expected["data"]["min_rows"] = 50
    expected["secagg"] = {"required": True, "min_sites": 3}
    assert Policy.from_file(path) == Policy.from_tables(expected)


def test_apply_summarises_the_initial_policy(tmp_path, monkeypatch, capsys):
    (tmp_path / "policy.toml").write_text(STRICT)
    session = made.fake_fleet(tmp_path, {"a": {"policy": "policy.toml"}})
    monkeypatch.setattr(commands, "open_session", lambda *_: session)
    cli.run(["fleet", "apply", "fleet.yaml", "--without-centre"])
    output = " ".join("".join(capsys.readouterr()).split())
    assert "a site that has no policy yet gets" in output
    assert "custom code only if approved" in output
