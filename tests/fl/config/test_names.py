"""Naming rules: length limits, forbidden characters, and store columns wide enough for every valid name."""

import re

import pytest

from fl.config import names
from fl.errors import ConfigError
from server.store.tables import Alias, Run, Site, User


@pytest.mark.parametrize("rule", names.RULES, ids=lambda rule: rule.what)
def test_the_length_limit_matches_the_hint(rule):
    longest = sum(map(int, re.findall(r"\d+", rule.form))) + ("a letter, then" in rule.form)
    assert rule.check("a" * longest)
    with pytest.raises(ConfigError, match=f"is not valid as {rule.what}"):
        rule.check("a" * (longest + 1))


@pytest.mark.parametrize("rule", names.RULES, ids=lambda rule: rule.what)
@pytest.mark.parametrize("name", ["", "a b", "a\n", "a\0", "../a", "é\u0301", "<b>"])
def test_special_characters_are_refused(rule, name):
    with pytest.raises(ConfigError) as refused:
        rule.check(name, key="some.key")
    assert refused.value.message.startswith(f"some.key is {name!r}")
    assert refused.value.hint == rule.form


@pytest.mark.parametrize(
    ("column", "rule"),
    [
        (Site.id, names.SITE),
        (Run.title, names.RUN),
        (Run.project, names.PROJECT),
        (Alias.name, names.MODEL),
        (User.name, names.USER),
    ],
)
def test_the_store_column_fits_the_longest_name(column, rule):
    assert rule.check("a" * column.type.length)
