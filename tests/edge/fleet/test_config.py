"""The fleet file."""

import json

import pytest
import yaml

from edge.fleet import schema, skew
from edge.fleet.config import Fleet, WaveConfig
from edge.fleet.rollout.waves import select_sites, waves_of
from fl import __version__
from fl.config.yaml import read_yaml
from fl.errors import ConfigError
from fl.protocol.handshake import REVISION
from tests.support.fleet import made


def fleet(some=None, **changes):
    return Fleet.from_dict(made.fleet_values(some or {"a": {}}, **changes))


@pytest.mark.parametrize(
    ("changes", "words", "hint"),
    [
        ({"sites": [{"id": "a", "hots": "b"}]}, "unknown key sites[0].hots", "did you mean sites[0].host?"),
        ({"sites": [{"id": "a"}]}, "sites[0].host is missing", None),
        ({"sites": []}, "sites is empty", None),
        ({"sites": [{"id": "a", "host": "x"}, {"id": "a", "host": "y"}]}, "two sites are called a", None),
        ({"sites": [{"id": "a b", "host": "x"}]}, "'a b' is not valid as a site ID", None),
        ({"sites": [{"id": "a", "host": "-oProxyCommand=x"}]}, "must be a name or an address", None),
        ({"sites": [{"id": "a", "host": "x", "distro": "k8s"}]}, "sites[0].distro is 'k8s'", "did you mean k3s?"),
        ({"sites": [{"id": "a", "host": "x", "distro": "existing"}]}, "no kubernetes.kubeconfig", None),
        ({"sites": [{"id": "a", "host": "x", "window": "Sat"}]}, "Sat", None),
        (
            {"sites": [{"id": "a", "host": "x", "data": [{"name": "d", "path": "rel"}]}]},
            "must be an absolute path",
            None,
        ),
        ({"sites": [{"id": "a", "host": "x", "values": {"db": {"password": "x"}}}]}, "looks like a secret", None),
        ({"sites": [{"id": "a", "host": "x", "values": {"note": "fl1.abcd"}}]}, "looks like a secret", None),
        ({"sites": [{"id": "a", "host": "x", "gpu": {"replicas": 4}}]}, "they contradict each other", None),
        ({"sites": [{"id": "a", "host": "x", "kubernetes": {"addons": ["dns"]}}]}, "lacks rbac", None),
        ({"sites": [{"id": "a", "host": "x", "kubernetes": {"role": "agent"}}]}, "which needs kubernetes.server", None),
        ({"defaults": {"proxy": {"url": "http://a:b@proxy:3128"}}}, "proxy.url contains credentials", None),
        ({"defaults": {"proxy": {"url": "proxy"}}}, "must be http://host:port", None),
        ({"defaults": {"proxy": {"secret": "login"}}}, "site a has proxy credentials, but no proxy", None),
        ({"defaults": {"kubernetes": {"pod_cidr": "10.1.2.3/16"}}}, "must be an IPv4 range", None),
        ({"defaults": {"id": "a"}}, "defaults.id cannot apply to every site", None),
        ({"defaults": {"distor": "k3s"}}, "unknown key defaults.distor", "did you mean defaults.distro?"),
        ({"gateway": {"addresses": ["fl.example.org"]}}, "must be host:port", None),
        ({"gateway": {"addresses": []}}, "gateway.addresses is empty", None),
        ({"release": {"version": "latest", "bundle": "b"}}, "must be like 0.1.0", None),
        ({"fleet": {"name": "Up"}}, "fleet.name is 'Up'", None),
        ({"rollout": {"soak": "15m"}}, "unknown key rollout.soak", "did you mean rollout.soak_s?"),
        ({"rollout": {"waves": [{"name": "a"}, {"name": "a"}]}}, "two waves of rollout.waves are called a", None),
        ({"rollout": {"max_unreachable": 5}}, "must be at most 1", None),
    ],
)
def test_an_invalid_value_is_refused_with_its_key(changes, words, hint):
    with pytest.raises(ConfigError) as caught:
        fleet(**changes)
    assert words in caught.value.message
    if hint:
        assert caught.value.hint == hint


def test_defaults_apply_unless_a_site_overrides_them():
    found = fleet(
        {"a": {}, "b": {"ssh": {"port": 2222}, "labels": {"country": "de"}}},
        defaults={"ssh": {"user": "fleet", "port": 22}, "labels": {"ring": "early"}, "distro": "microk8s"},
    )
    a, b = found.sites
    assert (a.ssh.user, a.ssh.port, b.ssh.user, b.ssh.port) == ("fleet", 22, "fleet", 2222)
    assert b.labels == {"ring": "early", "country": "de"}
    assert {site.distro for site in found.sites} == {"microk8s"}


def test_relative_paths_are_resolved_against_the_fleet_file(tmp_path):
    found = Fleet.from_dict(made.fleet_values({"a": {"ssh": {"key_file": "key"}}}), beside=tmp_path)
    assert found.release.bundle == tmp_path / "bundle"
    assert found.sites[0].ssh.key_file == tmp_path / "key"
    assert found.sites[0].ssh.known_hosts == tmp_path / "known_hosts"


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a: [1", "is not YAML"),
        ("a: 1\na: 2", "the key a occurs twice at line 2, column 1"),
        ("- a", "does not contain a mapping"),
        ("a: !!python/object/apply:os.system [true]", "is not YAML"),
    ],
)
def test_a_file_that_is_not_plain_yaml_is_refused(tmp_path, text, words):
    path = tmp_path / "fleet.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError) as caught:
        read_yaml(path)
    assert words in caught.value.message


def test_the_schema_file_is_up_to_date():
    assert schema.FILE.read_text(encoding="utf-8") == schema.text(), "run python -m edge.fleet.schema"


def test_the_schema_accepts_the_example_and_rejects_a_misspelt_key():
    jsonschema = pytest.importorskip("jsonschema")
    values = json.loads(json.dumps(made.fleet_values({"a": {}})))
    jsonschema.validate(values, schema.schema())
    values["sites"][0]["hots"] = "x"
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(values, schema.schema())


def test_every_site_is_in_one_wave_and_shares_are_of_the_whole_fleet():
    sites = fleet({f"s{number}": {"labels": {"ring": "canary"} if number == 3 else {}} for number in range(10)}).sites
    waves = (WaveConfig(name="canary", select={"ring": "canary"}), WaveConfig(name="early", share=0.2))
    found = [(wave.name, names) for wave, names in waves_of(waves, sites)]
    assert found == [("canary", ["s3"]), ("early", ["s0", "s1"]), ("others", ["s2", *(f"s{i}" for i in range(4, 10))])]


def test_sites_are_selected_by_id_or_label():
    sites = fleet({"a": {"labels": {"country": "de"}}, "b": {}}).sites
    assert [site.id for site in select_sites(sites, (), ("country=de",))] == ["a"]
    assert [site.id for site in select_sites(sites, ("b",), ())] == ["b"]
    with pytest.raises(ConfigError, match="no site matches"):
        select_sites(sites, ("b",), ("country=de",))
    with pytest.raises(ConfigError, match="must be key=value"):
        select_sites(sites, (), ("country",))


@pytest.mark.parametrize(
    ("centre", "site", "revision", "words"),
    [
        (__version__, __version__, REVISION, ""),
        (__version__, "0.5.0", 1, ""),
        ("1.0.0", "0.9.0", REVISION, ""),
        ("0.10.0", "0.9.0", REVISION, ""),
        ("", "9.0.0", REVISION, ""),
        (__version__, "0.4.0", 1, "the centre would refuse"),
        ("", "0.1.0", 1, "the centre would refuse"),
        ("0.6.0", "0.7.0", REVISION, "upgrade the centre first"),
        ("0.6.0", "0.6.1", REVISION, "upgrade the centre first"),
        (__version__, __version__, REVISION + 1, "upgrade the centre and this fl first"),
    ],
)
def test_no_bundle_is_newer_than_the_centre_or_would_be_refused_by_it(centre, site, revision, words):
    problem = skew.problem(centre, site, revision)
    assert words in problem
    assert bool(problem) == bool(words)


def test_the_example_fleet_file_is_valid(tmp_path):
    from pathlib import Path

    path = Path(__file__).parents[3] / "examples/fleet/fleet.yaml"
    assert len(Fleet.from_dict(yaml.safe_load(path.read_text()), beside=path.parent).sites) >= 3
