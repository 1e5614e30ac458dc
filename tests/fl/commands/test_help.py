"""``--help`` groups commands by role, and shows only the documented names of options."""

import re

import click
import pytest

from fl import cli
from fl.commands import _aliases
from fl.commands.help import SECTIONS, documented_names
from tests.support import pages

COMMANDS = pages.commands()
ALIASED = [
    pytest.param(words, parameter, id=f"{words} {parameter.opts[0]}")
    for words, command in COMMANDS.items()
    for parameter in command.params
    if documented_names(parameter) != parameter.opts and words not in _aliases.DEFAULTS
]


@pytest.mark.parametrize(("words", "group"), [("" if group == "fl" else group, group) for group in SECTIONS])
def test_every_command_is_listed_under_a_role(words, group, capsys):
    assert cli.run([*words.split(), "--help"]) == 0
    expected = [word for title, names in SECTIONS[group].items() for word in (title, *names)]
    assert re.search(r".*?".join(map(re.escape, expected)), capsys.readouterr().out, re.DOTALL)
    visible = {name for name, command in COMMANDS[words].commands.items() if not command.hidden}
    assert {name for names in SECTIONS[group].values() for name in names} == visible


def test_every_summary_fits_one_line():
    summaries = {words: command.help.partition("\n\n")[0] for words, command in COMMANDS.items()}
    assert {words: text for words, text in summaries.items() if len(text) > 65} == {}


@pytest.mark.parametrize(("words", "option"), ALIASED)
def test_an_old_option_name_is_accepted_but_not_shown(words, option, capsys):
    new, old = option.opts
    command = COMMANDS[words]
    shown = command.get_help(click.Context(command)) + capsys.readouterr().out
    assert bool(re.search(rf"{new}\s", shown)) != option.hidden
    assert not re.search(rf"{old}\s", shown)
    value = [] if option.is_flag else [getattr(option.type, "choices", ["3"])[0]]
    parsed = [command.make_context("fl", [name, *value], resilient_parsing=True).params for name in (new, old)]
    assert parsed[0] == parsed[1]
    assert parsed[0][option.name]
