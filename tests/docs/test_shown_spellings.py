"""Hints, pages, alert rules, charts, examples and the manual use only the spellings that the help shows."""

import re

import pytest

from fl.commands import _aliases
from fl.commands.help import documented_names
from tests.support import pages, walkthrough

COMMANDS = pages.commands()
PLACES = ("fl", "server", "edge", "simulations", "helm", "examples", "notebooks", "docs", "benchmarks")
SUFFIXES = {".py", ".html", ".js", ".jinja", ".json", ".yaml", ".tpl", ".txt", ".toml", ".md", ".ipynb", ".sh"}
MENTION = re.compile(r"fl (?<![\w./-]fl )([a-z](?:(?! fl )[^`\"\n,;|<])*)")
TABLE_OF_ALIASES = re.compile(r"<!-- begin aliases.*?<!-- end", re.DOTALL)
CONTINUATION = re.compile(r'\\\n|"\n *f?"')  # of a shell command, or of a Python string
WRAPPED_CODE = re.compile(r"(`fl [^`\n]*)\n[ #]*")


def is_shown(mention):
    """Return whether the help shows the command that starts a text, and those of its options that follow."""
    words = [word.strip("[]().:'").partition("=")[0] for word in mention.split()]
    path = ""
    while words and words[0] in getattr(COMMANDS[path], "commands", ()):
        path = f"{path} {words.pop(0)}".strip()
        if COMMANDS[path].hidden:
            return path in _aliases.INTERNAL  # these have no other name
    if path in _aliases.DEFAULTS:
        return not any(word.startswith("--") and word != "--help" for word in words)
    hidden = set(COMMANDS[path]._forms)
    for option in COMMANDS[path].params:
        hidden.update(option.opts)
        if not getattr(option, "hidden", False):
            hidden.difference_update(documented_names(option))
    return hidden.isdisjoint(words)


def mentions(text):
    text = TABLE_OF_ALIASES.sub("", text)
    text = CONTINUATION.sub("", text)
    text = WRAPPED_CODE.sub(r"\1 ", text)
    return MENTION.findall(text)


@pytest.mark.parametrize("pattern", ["*.md", *(f"{place}/**/*" for place in PLACES)])
def test_texts_use_only_the_spellings_that_the_help_shows(pattern):
    files = [file for file in pages.ROOT.glob(pattern) if file.suffix in SUFFIXES]
    used = [(file, mention) for file in files for mention in mentions(file.read_text(encoding="utf-8"))]
    hidden = [f"{file.relative_to(pages.ROOT)}: fl {mention}" for file, mention in used if not is_shown(mention)]
    assert used
    assert not hidden, "\n".join(hidden)


def test_no_help_names_a_hidden_option_of_its_own_command():
    hidden = []
    for path, command in COMMANDS.items():
        if not is_shown(path) or path in _aliases.DEFAULTS:
            continue
        texts = [getattr(part, "help", "") or "" for part in (command, *command.params)]
        flags = re.findall(r"--[a-z-]+", MENTION.sub("", "\n".join(texts)))
        hidden += [f"{path} {flag}" for flag in flags if not is_shown(f"{path} {flag}")]
    assert not hidden


def test_the_cluster_test_expects_the_spellings_of_the_helm_tutorial():
    """That test needs four clusters, so it would find a renamed command much later."""
    source = (pages.ROOT / "tests/e2e/cluster_sites/tutorial.py").read_text()
    scripts = [step.text for step in walkthrough.steps("docs/tutorials/deploy-with-helm.md") if not step.file]
    starts = re.findall(r'page\.take\("([^"]+)"', source)
    assert starts
    for script, start in zip(scripts, starts, strict=True):
        assert script.startswith(start)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("fl fleet pause fleet.yaml", [True]),
        ("fl sim run first-steps --dry-run", [True]),
        ("<code>fl model evaluate {{ m.number }} --vote</code>", [False]),
        ('"run fl fleet apply "\n    f"{file} --resume"', [False]),
        ("`fl server site invite\n  # --rejoin`", [False]),
        ("fl site log or fl site log --verify.", [True, False]),
        ("fl server notify --test", [False]),
        ("fl up --sites=3", [False]),
        ("fl user add ada", [False]),
        ("fl data inspect; formerly fl task check", [True, False]),
    ],
)
def test_each_kind_of_hidden_spelling_is_found(text, expected):
    assert [is_shown(mention) for mention in mentions(text)] == expected
