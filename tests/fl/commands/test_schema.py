"""``fl schema``: the schemas accept the files that fedfleet accepts, and reject typical mistakes."""

import functools
import json
import subprocess
import sys
import tomllib

import pytest
import yaml
from jsonschema import Draft202012Validator

from fl import cli
from fl.commands.schema import KINDS, schema_of
from fl.config.spelling import british
from fl.policy.templates import PRESETS
from simulations.scenario import shipped
from tests.support import pages

EXAMPLES = pages.ROOT / "examples"
DIGITS = {"task": {"name": "digits"}}
LEAST = {
    "run": DIGITS,
    "server": {"addresses": ["fl.example.org:8443"]},
    "site": {"id": "berlin", "gateways": ["fl.example.org"]},
    "pods": {"image": "fedfleet"},
    "fleet": yaml.safe_load((EXAMPLES / "fleet/fleet.yaml").read_text()),
    "bundle": yaml.safe_load((EXAMPLES / "fleet/bundle.yaml").read_text()),
    "simulated-sites": {"sites": [{"id": "ulm"}]},
}
"""Valid values for the required keys of each kind."""


@functools.cache
def validator(kind):
    return Draft202012Validator(schema_of(kind))


def faults(kind, values):
    """The keyword and the location of each violation."""
    errors = validator(kind).iter_errors(LEAST.get(kind, {}) | values)
    return [(error.validator, ".".join(map(str, error.absolute_path))) for error in errors]


def parse(name, text):
    return tomllib.loads(text) if name.endswith(".toml") else yaml.safe_load(text)


def tables(schema):
    """Every part of a schema that describes a table with fixed keys."""
    if isinstance(schema, dict) and schema.get("additionalProperties") is False:
        yield schema
    for part in schema.values() if isinstance(schema, dict) else schema if isinstance(schema, list) else ():
        yield from tables(part)


def example_files():
    for path in sorted([*EXAMPLES.rglob("*.toml"), *EXAMPLES.glob("fleet/*.yaml")]):
        if path.name in ("pyproject.toml", "templates.toml"):
            continue
        kind = path.stem.rpartition("-")[2]
        if kind not in KINDS:
            kind = "pipeline" if path.parent.name == "pipelines" else "run"
        yield pytest.param(kind, path, id=str(path.relative_to(EXAMPLES)))
    yield from (pytest.param("run", path, id=name) for name, path in shipped().items())


@pytest.mark.parametrize(("kind", "path"), [*example_files()])
def test_every_example_and_built_in_scenario_is_valid(kind, path):
    validator(kind).validate(parse(path.name, path.read_text()))


def test_the_pipelines_in_the_gitops_example_are_valid():
    pipelines = yaml.safe_load((EXAMPLES / "gitops/values.yaml").read_text())["pipelines"]["definitions"]
    assert [faults("pipeline", tomllib.loads(text)) for text in pipelines.values()] == [[], []]


def test_every_documented_file_is_valid():
    wrong, seen = [], set()
    for page in pages.pages():
        for language, name, text in pages.blocks(page):
            name = name or ("run.toml" if language == "toml" and "[task]" in text else "")
            kind = "simulated-sites" if name == "sites.yaml" else name.partition(".")[0]
            if kind in KINDS and language in ("toml", "yaml"):
                seen.add(kind)
                wrong += [(page, name, fault) for fault in faults(kind, parse(name, text))]
    assert wrong == []
    assert seen >= {"run", "server", "policy", "datasets", "pipeline"}


@pytest.mark.parametrize("preset", PRESETS)
def test_each_preset_of_the_policy_is_valid(preset):
    assert faults("policy", parse("policy.toml", PRESETS[preset])) == []


@pytest.mark.parametrize("kind", KINDS)
def test_the_command_prints_a_valid_schema(kind, capsys):
    assert cli.run(["schema", kind]) == 0
    printed = json.loads(capsys.readouterr().out)
    Draft202012Validator.check_schema(printed)
    assert printed == schema_of(kind)


@pytest.mark.parametrize("kind", KINDS)
def test_a_misspelt_key_is_rejected(kind):
    assert faults(kind, {}) == []
    assert faults(kind, {"vrsn": 1}) == [("additionalProperties", "")]


@pytest.mark.parametrize("kind", KINDS)
def test_every_default_is_valid(kind):
    for table in tables(schema_of(kind)):
        for key, value in table["properties"].items():
            assert "default" not in value or Draft202012Validator(value).is_valid(value["default"]), key


def study(**keys):
    return {"task": {"name": "study", "analyses": [{"id": "a", "name": "cox", **keys}]}}


@pytest.mark.parametrize(
    ("kind", "values", "keyword", "where"),
    [
        ("run", {"run": {"rounds": -1}}, "minimum", "run.rounds"),
        ("run", {"round": {"cohort": 1.5}}, "anyOf", "round.cohort"),
        ("run", {"training": {"optimiser": "adan"}}, "enum", "training.optimiser"),
        ("run", {"training": {"optimizer": "adan"}}, "enum", "training.optimizer"),
        ("run", {"task": {"name": "digit"}}, "anyOf", "task.name"),
        ("run", {"task": {"name": "digits", "size": 32}}, "additionalProperties", "task"),
        ("run", {"task": {"name": "images", "size": 4}}, "minimum", "task.size"),
        ("run", {"strategy": {"name": "fedavg", "trimmed_fraction": 0.1}}, "additionalProperties", "strategy"),
        ("run", study(formla="x"), "additionalProperties", "task.analyses.0"),
        ("run", {"devices": [{"name": "phone", "share": 0}]}, "exclusiveMinimum", "devices.0.share"),
        ("run", {"scenario": {"expect": {"loss": {"most": 1}}}}, "additionalProperties", "scenario.expect.loss"),
        ("run", {"sweep": {"run.rounds": 3}}, "type", "sweep.run.rounds"),
        ("pipeline", {"priority": 1001}, "maximum", "priority"),
        ("pipeline", {"run": {"task": {"name": "digits", "size": 32}}}, "anyOf", "run"),
        ("gate", {"min_sites": 0}, "exclusiveMinimum", "min_sites"),
        ("gate", {"sites": {"accuracy": {"least": 1}}}, "additionalProperties", "sites.accuracy"),
        ("server", {"notify": [{"site_offline_minutes": 0}]}, "minimum", "notify.0.site_offline_minutes"),
        ("server", {"projects": {"heart": {"pths": []}}}, "additionalProperties", "projects.heart"),
        ("site", {"outbox_mib": 0}, "minimum", "outbox_mib"),
        ("policy", {"data": {"min_rows": -1}}, "minimum", "data.min_rows"),
        ("policy", {"version": 4}, "maximum", "version"),
        ("policy", {"data": {"selections": "all"}}, "enum", "data.selections"),
        ("policy", {"analyses": {"max_sums": 0}}, "minimum", "analyses.max_sums"),
        ("datasets", {"datasets": {"heart": {}}}, "required", "datasets.heart"),
        ("datasets", {"datasets": {"heart": {"path": "/a", "name": "b"}}}, "additionalProperties", "datasets.heart"),
        ("pods", {"retries": -1}, "minimum", "retries"),
        ("fleet", {"defaults": {"ssh": {"port": 65536}}}, "maximum", "defaults.ssh.port"),
        ("bundle", {"version": 3}, "type", "version"),
        ("simulated-sites", {"sites": [{"id": "ulm", "examples": 0}]}, "minimum", "sites.0.examples"),
    ],
)
def test_a_wrong_value_is_rejected_where_it_is(kind, values, keyword, where):
    assert faults(kind, values) == [(keyword, where)]


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("run", {"task": {"name": "mine:Task", "size": "any"}, "strategy": {"name": "mine:Strategy", "x": 1}}),
        ("run", {"training": {"optimizer": "adam"}, "personalization": {"method": "none"}}),
        ("run", {"task": {"name": "digits", "normalization": "batch", "centered": True}}),
        ("run", {"evaluation": {"center_every": 1}, "round": {"cohort": 3}}),
        ("run", study(treatment="approach", subgroups=["smoker"])),
        ("run", {"engine": {"mode": "vectorized"}}),
        ("gate", {"center": {"accuracy": {"at_least": 0.9}}}),
        ("server", {"enrollment": {}}),
    ],
)
def test_custom_options_and_other_spellings_are_accepted(kind, values):
    assert faults(kind, values) == []


@pytest.mark.parametrize("kind", KINDS)
def test_each_american_spelling_is_one_that_the_loader_converts(kind):
    for table in tables(schema_of(kind)):
        for pattern, value in table.get("patternProperties", {}).items():
            assert table["properties"][british(pattern.strip("^$"))] == value


def test_keys_are_offered_with_their_description_and_default_but_internal_keys_are_not():
    offered = schema_of("run")["properties"]
    assert not {"measure", "simulation", "config", "defaulted", "personalization"} & offered.keys()
    training = offered["training"]["properties"]
    assert not {"metrics", "personalisation", "optimizer"} & training.keys()
    assert training["epochs"]["default"] == 1
    assert training["epochs"]["description"]


def test_the_kinds_are_listed_and_an_unknown_one_gets_a_suggestion(capsys):
    assert cli.run(["schema", "--json"]) == 0
    assert [row["kind"] for row in json.loads(capsys.readouterr().out)] == list(KINDS)
    assert cli.run(["schema", "policyy"]) == 2
    assert "did you mean policy?" in capsys.readouterr().err


PRINTING = """
import sys
from fl.cli import run
for words in sys.argv[1:]:
    assert run(words.split()) == 0, words
    if found := {"flwr", "torch", "pyinfra", "kubernetes"} & sys.modules.keys():
        sys.exit(f"fl {words} imports {found}")
"""


@pytest.mark.extended
def test_neither_schema_nor_init_imports_torch_flower_or_an_extra_for_sites(tmp_path):
    commands = ["init", "schema", *(f"schema {kind}" for kind in KINDS), "init segmentation", "init flower-app"]
    done = subprocess.run([sys.executable, "-c", PRINTING, *commands], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
