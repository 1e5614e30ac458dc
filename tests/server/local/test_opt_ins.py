"""``fl up --serve-key`` and ``--allow-analysis`` opt the local sites in to serving and analyses."""

import tomllib

import pytest

from fl import cli
from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.policy.upgrade import _FIRST_POLICY
from server.local.opt_ins import allow_analyses, allow_serving, open_site
from tests.support.policies import OPEN, STRICT, UNCONFINED, opened

KEY = "a1" * 32


@pytest.mark.parametrize("before", [OPEN, STRICT, "version = 2"], ids=range(3))
def test_each_start_replaces_only_the_table_of_the_last_start(tmp_path, before):
    path = tmp_path / "policy.toml"
    path.write_text(before)
    original = Policy.from_file(path)
    allow_serving(path, ["b2" * 32], ["old"])
    allow_analyses(path, ["gbdt"])
    allow_serving(path, [KEY], ["production", "sepsis/triage"])
    assert Policy.from_file(path).analyses.allow == (original.analyses.allow or ("gbdt",))
    allow_analyses(path, [])
    serving = Policy.from_file(path).serving
    assert (serving.keys, serving.allowed) == ((KEY,), (("default", "production"), ("sepsis", "triage")))
    allow_serving(path, [], ["production"])
    assert Policy.from_file(path) == original


@pytest.mark.parametrize("before", [None, _FIRST_POLICY], ids=["none", "placeholder"])
def test_a_site_whose_user_has_written_no_policy_gets_the_open_preset(tmp_path, before):
    path = tmp_path / "policy.toml"
    if before:
        path.write_text(before)
        allow_serving(path, [KEY], ["production"])
    open_site(path)
    assert tomllib.loads(path.read_text()) == tomllib.loads(opened(UNCONFINED))


@pytest.mark.parametrize(
    "text", [STRICT, "# the defaults\n", _FIRST_POLICY.replace("# min_rows", "min_rows")], ids=range(3)
)
def test_a_policy_that_the_user_wrote_stays(tmp_path, text):
    path = tmp_path / "policy.toml"
    path.write_text(text)
    open_site(path)
    assert path.read_text() == text


def test_an_owners_own_table_is_never_overwritten(tmp_path):
    path, text = tmp_path / "policy.toml", '[serving]\nmodels = ["mine"]\n'
    path.write_text(text)
    allow_serving(path, [], ["production"])
    with pytest.raises(ConfigError, match="already has a"):
        allow_serving(path, [KEY], ["production"])
    assert path.read_text() == text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--allow-analysis", "gbt"], "did you mean gbdt?"),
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
