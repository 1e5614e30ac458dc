"""Every command that the documentation mentions exists and parses."""

import shlex

import click
import pytest

from tests.support import pages

KNOWN = pages.commands()
PAGES = [page for page in pages.pages() if page not in ("docs/reference/commands.md", "CHANGELOG.md")]
"""The reference has usage lines, which are made of the commands, and the changelog names removed commands."""


def parse(line):
    """Parse a line with the real CLI parser, which rejects missing, extra and mistyped arguments."""
    words, command, context = shlex.split(line, comments=True)[1:], KNOWN[""], None
    while True:
        context = command.make_context(command.name, words, parent=context)
        rest = [*getattr(context, "_protected_args", ()), *context.args]
        if not isinstance(command, click.Group) or not rest:
            return
        _, command, words = command.resolve_command(context, rest)


@pytest.mark.parametrize("page", PAGES)
def test_every_command_in_a_code_block_parses(page):
    wrong = []
    for line in pages.typed(page):
        try:
            parse(line.removesuffix("&").partition(" > ")[0])
        except click.ClickException as err:
            wrong.append(f"{line}: {err.format_message()}")
    assert wrong == []


@pytest.mark.parametrize("page", PAGES)
def test_every_command_and_option_in_a_sentence_exists(page):
    assert [fault for line in pages.mentioned(page) for fault in pages.faults(line, KNOWN)] == []


def test_a_command_or_option_that_does_not_exist_is_found():
    assert pages.faults("fl run begin run.toml", KNOWN) == ["no command begin in fl run"]
    assert pages.faults("fl run start run.toml --home x --json", KNOWN) == []
    assert pages.faults("fl demo --round 5", KNOWN) == ["fl demo has no --round"]
    with pytest.raises(click.UsageError, match="Missing"):
        parse("fl server site invite")
