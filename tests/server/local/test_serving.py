"""``fl up --serve-key`` opts the local sites in to serving."""

import pytest

from edge.policy import FIRST_POLICY, SAFE_POLICY, Policy
from fl import cli
from fl.errors import ConfigError
from server.local.serving import write_policy

KEY = "a1" * 32


@pytest.mark.parametrize("before", [None, FIRST_POLICY, SAFE_POLICY, "version = 2"], ids=range(4))
def test_each_start_replaces_only_the_table_of_the_last_start(tmp_path, before):
    path = tmp_path / "policy.toml"
    if before:
        path.write_text(before)
    original = Policy.from_file(path)
    write_policy(path, ["b2" * 32], ["old"])
    write_policy(path, [KEY], ["production", "sepsis/triage"])
    serving = Policy.from_file(path).serving
    assert (serving.keys, serving.allowed) == ((KEY,), (("default", "production"), ("sepsis", "triage")))
    write_policy(path, [], ["production"])
    assert Policy.from_file(path) == original


def test_an_owners_own_table_is_never_overwritten(tmp_path):
    path, text = tmp_path / "policy.toml", '[serving]\nmodels = ["mine"]\n'
    path.write_text(text)
    write_policy(path, [], ["production"])
    with pytest.raises(ConfigError, match="already has a"):
        write_policy(path, [KEY], ["production"])
    assert path.read_text() == text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--serve-model", "a"], "--serve-model needs --serve-key"),
        (["--serve-key", "release.pub"], "neither 64 hexadecimal digits nor a file"),
        (["--serve-key", KEY, "--serve-model", "a b"], "a served model"),
        (["--serve-key", KEY, "--serve-model", "a", "--serve-model", "sepsis/a"], "the alias a is served twice"),
    ],
)
def test_invalid_options_are_refused_before_anything_starts(tmp_path, capsys, options, message):
    assert cli.run(["up", "--home", str(tmp_path / "up"), *options]) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "up").exists()
