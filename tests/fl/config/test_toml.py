"""Configuration files as editors, Windows and word processors save them."""

import codecs
import itertools
import re
import subprocess
from pathlib import Path

import pytest

from edge.fleet.bundle_file import BundleSource
from edge.fleet.config import Fleet
from fl.config import load
from fl.config.toml import MAX_BYTES, MAX_DEPTH, read_toml
from fl.config.yaml import dump_yaml, read_yaml
from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.runfile import RunConfig
from simulations.scenario import Scenario

ROOT = Path(__file__).parents[3]
SCENARIO = min((ROOT / "simulations/scenarios").glob("*.toml"))
SAMPLES = {
    "run": (ROOT / "examples/tabular/run.toml", lambda path: RunConfig.from_file(path)),
    "scenario": (SCENARIO, lambda path: Scenario.from_dict(read_toml(path))),
    "fleet": (ROOT / "examples/fleet/fleet.yaml", lambda path: Fleet.from_dict(read_yaml(path))),
    "bundle": (ROOT / "examples/fleet/bundle.yaml", lambda path: load(BundleSource, read_yaml(path))),
    "policy": ('[apps]\nallow = []  # nichts für heute\n[limits]\nmib_per_day = 10\n', Policy.from_file),
}  # fmt: skip

SAVED = {
    "by Notepad": lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
    "as Unicode": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "as Unicode, big-endian": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "on an old Mac": lambda text: text.replace("\n", "\r").encode(),
    "with empty lines and spaces at the ends": lambda text: ("\n\n" + text.replace("\n", "  \n") + "\n\n").encode(),
    "without its last line end": lambda text: text.rstrip().encode(),
}


def written(path, content):
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def refusal(read, path, content):
    with pytest.raises(ConfigError) as caught:
        read(written(path, content))
    assert str(path) in caught.value.message
    return f"{caught.value.message}; {caught.value.hint}"


@pytest.mark.parametrize("sample", SAMPLES)
def test_a_file_parses_the_same_however_an_editor_saves_it(tmp_path, sample):
    source, read = SAMPLES[sample]
    text = source if isinstance(source, str) else source.read_text()
    path = tmp_path / "file.toml"
    clean = read(written(path, text))
    for save in SAVED.values():
        assert read(written(path, save(text))) == clean


@pytest.mark.parametrize("read", [read_toml, read_yaml])
@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("# ü\n# Köln".encode("latin-1"), "byte 0xfc in line 1 is not UTF-8; save it as UTF-8"),
        ("a".encode("utf-16-le"), "UTF-16 without a byte order mark; save it as UTF-8"),
        (codecs.BOM_UTF16_LE + b"a", "not valid UTF-16"),
        (bytes(100), "only zero bytes"),
        (b"#" * (MAX_BYTES + 1), "exceeds 4 MiB"),
    ],
)
def test_another_encoding_is_named(tmp_path, read, content, words):
    assert words in refusal(read, tmp_path / "file", content)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("[" + ".".join("a" * 100_000) + "]", "line 1: more than 50 nested tables or lists"),
        ("x = 1\na = " + "[" * 500 + "]" * 500, "line 2: more than 50"),
        ("a = " + "{b = " * 500, "more than 50"),
        ("a = " + "9" * 5000, "line 1: an unquoted word of 5000 characters"),
        ("a = “b”", 'is not TOML: Invalid value (at line 1, column 5); “ is a look-alike character: replace it with "'),
        ("a\u00a0= 1", "the invisible U+00A0 is a look-alike character: replace it with a space"),
        ("```toml\na = 1\n```\n", "remove the lines that begin with ```"),
    ],
)
def test_toml_past_a_limit_is_refused_before_it_is_parsed(tmp_path, text, words):
    assert words in refusal(read_toml, tmp_path / "run.toml", text)


def test_brackets_in_strings_and_comments_do_not_count_as_depth(tmp_path):
    text = "# [[[[{{{{" + "." * 99 + f'\na = "{"[" * 99}"\nb = \'{"." * 99}\'\nc = """\n"{"{" * 99}\\""""\n'
    text += "d = " + "[" * MAX_DEPTH + "]" * MAX_DEPTH
    assert set(read_toml(written(tmp_path / "run.toml", text))) == {"a", "b", "c", "d"}


MULTIPLIED = "a: &a [x, x, x, x, x, x, x, x, x, x]\n" + "".join(
    f"{name}: &{name} [{', '.join([f'*{before}'] * 10)}]\n" for before, name in itertools.pairwise("abcdefghij")
)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (MULTIPLIED, "more than 1000000 values after expanding aliases"),
        (MULTIPLIED.replace("[*", "{<<: [*").replace("]\n", "]}\n").replace("[x", "{x: [x", 1), "more than 1000000"),
        ("a: " + "[" * 500 + "]" * 500, "more than 50 nested tables or lists"),
        ("- " * 500 + "a", "more than 50"),
        ("a: &a [*a]", "a value that contains itself"),
        ("a: " + "9" * 5000, "a number of 5000 digits"),
        ("? [a]\n: b", "a key is a table or a list"),
        ("a: “b”", "“ at the start or end would become part of the string"),
        ("a: b\u200b", "the invisible U+200B at the start or end"),
        ("when: 2024-01-31", 'which YAML reads as a date; quote it: "2024-01-31"'),
        ("a:\n\tb: 1", "is not YAML: found character '\\t'"),
        ("a:\u00a01\nb: 2", "the invisible U+00A0 is a look-alike character: replace it with a space"),
        ("a: 1\n```\n", "remove the lines that begin with ```"),
    ],
)
def test_yaml_past_a_limit_or_ambiguous_is_refused(tmp_path, text, words):
    assert words in refusal(read_yaml, tmp_path / "fleet.yaml", text)


FLEET = """\
fleet: {name: plants}
gateway: {addresses: ["fl.example.org:443"]}
release: {version: 0.1.0, bundle: bundle}
rollout: {soak_s: 1e2, max_unreachable: 0.10, freeze_rounds: no, waves: [{name: pilot, select: {plant: 7}}]}
sites: [{id: oslo, host: 127.0.0.1, labels: {plant: 7, gpu: true, 12: on a key}, values: {a: [{b: 1.5}]}}]
"""


def test_an_ambiguous_yaml_scalar_is_valid_as_a_number_but_not_as_a_string(tmp_path):
    def fleet(old="", new=""):
        return Fleet.from_dict(read_yaml(written(tmp_path / "fleet.yaml", FLEET.replace(old, new, 1))))

    found = fleet()
    assert (found.rollout.soak_s, found.rollout.max_unreachable, found.rollout.freeze_rounds) == (100, 0.1, False)
    assert found.sites[0].has_labels({"plant": "7", "gpu": "true", "12": "on a key"})
    for old, new, message, hint in [
        ("plant: 7, gpu", "country: no, gpu", "sites[0].labels.country is no, which YAML reads as false", 'it: "no"'),
        ("plant: 7, gpu", "plant: 007, gpu", "sites[0].labels.plant is 007, which YAML reads as 7", 'it: "007"'),
        ("plant: 7}}]", "plant: 1e5}}]", "rollout.waves[0].select.plant is 1e5, which", 'it: "1e5"'),
        ("0.1.0", "1.10", "release.version is 1.10, which YAML reads as 1.1", 'quote it: "1.10"'),
        ("{b: 1.5}", "{b: 1.10}", "sites[0].values.a[0].b is 1.10", 'quote it: "1.10"; or write 1.1'),
        ("{b: 1.5}", "yes", "sites[0].values.a[0] is yes", 'quote it: "yes"; or write true'),
        ("id: oslo", "id: 1:20", "sites[0].id is 1:20, which YAML reads as 80", 'quote it: "1:20"'),
        ("host: 127.0.0.1", "host: a, ssh: {port: 022}", "sites[0].ssh.port is 022", "write 22 or 18"),
    ]:
        with pytest.raises(ConfigError) as caught:
            fleet(old, new)
        assert message in caught.value.message
        assert hint in caught.value.hint


def test_a_wave_that_selects_no_site_is_named(tmp_path, caplog):
    text = FLEET.replace("select: {plant: 7}", "select: {ring: canary}")
    Fleet.from_dict(read_yaml(written(tmp_path / "fleet.yaml", text)))
    assert "the wave pilot selects no site: none has ring=canary" in caplog.text


def test_strings_that_look_like_numbers_are_written_with_quotes():
    assert dump_yaml({"tag": "1e5", "plant": "008", "axis": "y", "name": "x"}) == (
        "axis: 'y'\nname: x\nplant: '008'\ntag: '1e5'\n"
    )


def test_each_format_has_one_reader():
    """Any other parser call reads generated files or a single option value."""
    files = subprocess.run(["git", "ls-files", "*.py"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    readers = {
        name
        for name in files.split()
        if name.startswith(("fl/", "server/", "edge/", "simulations/"))
        and re.search(r"tomllib\.|yaml\.(safe_)?load|json5|tomli\.", (ROOT / name).read_text())
    }
    assert readers <= {"fl/config/toml.py", "fl/config/yaml.py", "edge/fleet/facts/cluster.py"}
