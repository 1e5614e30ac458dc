"""``--help`` groups commands by role."""

import re

import pytest

from fl import cli
from fl.commands.help import SECTIONS
from tests.support import pages

COMMANDS = pages.commands()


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


@pytest.mark.parametrize("words", ["data describe", "model evaluate", "model promote"])
def test_a_flag_whose_default_depends_on_the_run_shows_no_fixed_default(words, capsys):
    assert cli.run([*words.split(), "--help"]) == 0
    description = re.search(r"(?s)--secagg / --no-secagg(.*?)\n  -", capsys.readouterr().out)[1]
    assert " ".join(description.split()).endswith("has secagg = false.")
