"""The real parser accepts each command in hints, pages, alert rules, charts, invitations, examples and the manual."""

import ast
import re

import click
import pytest

from tests.support import pages, walkthrough

COMMANDS = pages.commands()
PLACES = ("fl", "server", "edge", "simulations", "helm", "images", "examples", "notebooks", "docs", "benchmarks")
SUFFIXES = {".py", ".html", ".js", ".jinja", ".json", ".yaml", ".yml", ".tpl", ".txt", ".toml", ".md", ".ipynb", ".sh"}
MENTION = re.compile(r"(?<![\w./-])fl ((?:[a-z]|--[a-z])(?:(?! fl )[^`\"\n,;|<&)])*)")
VALUE = "X"
"""Stands for whatever a template or a program inserts."""
PROSE = {"and", "or", "of", "on", "in", "is", "with", "to", "only", "first", "command", "commands"}
PROSE |= {"has", "needs", "reads", "builds", "supports", "learns", "import"}
"""Words of a sentence that may follow ``fl`` or the name of a group."""


def fault(mention):
    """Return what the parser says about the command that starts a text and about its options, if it refuses them."""
    words = [word.strip("[]().:'") for word in mention.replace("\\n", " -- ").split()]
    command = COMMANDS[""]
    context = click.Context(command, info_name="fl", **command.context_settings)
    try:
        while isinstance(command, click.Group) and words and re.fullmatch("[a-z][a-z-]*", words[0]):
            if words[0] in PROSE:
                return ""
            name, command, words = command.resolve_command(context, words)
            context = click.Context(command, context, name, **command.context_settings)
        words = words[: words.index("--")] if "--" in words else words
        if words[:1] == ["--version"] or (isinstance(command, click.Group) and words[:1] == [VALUE]):
            return ""
        for option in (word.partition("=")[0] for word in words if re.match("--[a-z]", word) and word != "--verbose"):
            command.make_parser(context).parse_args([option, VALUE])
    except click.UsageError as error:
        return error.format_message()
    return ""


def text_mentions(text):
    text = re.sub(r"\{\{.*?\}\}", VALUE, text)
    text = text.replace("\\\n", "")
    text = re.sub(r"(`fl [^`\n]*)\n[ #]*", r"\1 ", text)  # inline code that is wrapped
    text = re.sub(r"\[fl, [^\]\n]*", lambda found: found[0].replace(",", ""), text)  # a container's command
    text = re.sub(r"- fl\n( +(- .*|X)\n)+", lambda found: re.sub(r"\n +(- )?\"?|\"", " ", found[0]), text)
    return MENTION.findall(text)


def python_mentions(source):
    """Yield the commands in a module's comments, strings, f-strings and argument lists."""
    yield from text_mentions("\n".join(re.findall(r"# .*", source)))
    nodes = list(ast.walk(ast.parse(source)))
    pieces = {id(piece) for node in nodes if isinstance(node, ast.JoinedStr) for piece in node.values}
    for node in nodes:
        if isinstance(node, ast.Constant | ast.JoinedStr) and id(node) not in pieces:
            yield from text_mentions(text_of(node))
        elif isinstance(node, ast.List | ast.Tuple):
            words = [text_of(element).replace(" ", "_") or VALUE for element in node.elts]
            programs = [place for place, word in enumerate(words[:-1]) if word in ("fl", "fl.cli")]
            has_option = any(word.startswith("--") for word in words)
            if programs and has_option:
                yield " ".join(words[programs[-1] + 1 :])
            elif "--json" in words or "--home" in words:
                while words[0] == VALUE:
                    words.pop(0)
                if not words[0].startswith("-"):
                    yield " ".join(words)


def text_of(node):
    if isinstance(node, ast.JoinedStr):
        return "".join(map(text_of, node.values))
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else VALUE


@pytest.mark.parametrize("pattern", ["*.md", ".github/**/*", *(f"{place}/**/*" for place in PLACES)])
def test_the_parser_accepts_each_command_in_a_text(pattern):
    wrong = []
    files = [file for file in pages.ROOT.glob(pattern) if file.suffix in SUFFIXES and file.name != "CHANGELOG.md"]
    for file in files:
        find = python_mentions if file.suffix == ".py" else text_mentions
        for mention in find(file.read_text(encoding="utf-8")):
            if message := fault(mention):
                wrong.append(f"{file.relative_to(pages.ROOT)}: fl {mention}: {message}")
    assert files
    assert not wrong, "\n".join(wrong)


def test_the_cluster_test_expects_the_spellings_of_the_helm_tutorial():
    """That test needs four clusters, so it would find a renamed command much later."""
    source = (pages.ROOT / "tests/e2e/cluster_sites/tutorial.py").read_text()
    scripts = [step.text for step in walkthrough.steps("docs/tutorials/deploy-with-helm.md") if not step.file]
    starts = re.findall(r'page\.take\("([^"]+)"', source)
    assert starts
    for script, start in zip(scripts, starts, strict=True):
        assert script.startswith(start)


@pytest.mark.parametrize(
    ("find", "text", "expected"),
    [
        (text_mentions, "fl fleet pause fleet.yaml", [True]),
        (text_mentions, "fl sim run first-steps --dry-run", [True]),
        (text_mentions, "<code>fl model evaluate {{ m.number }} --vote</code>", [False]),
        (text_mentions, "`fl server site invite\n  # --rejoin`", [False]),
        (text_mentions, "fl site log or fl site log --verify.", [True, False]),
        (text_mentions, "fl up --sites=3", [False]),
        (text_mentions, "fl data inspect; fl task check; fl site add", [True, False, False]),
        (text_mentions, "command: [fl, site, run, --house, {{ $home }}]", [False]),
        (text_mentions, "  - fl\n  - server\n  - api\n  {{- if .x }}\n  - --port=1\n", [False]),
        (python_mentions, '("run fl fleet apply "\n    f"{file} --resume")', [False]),
        (python_mentions, '[python, "-m", "fl.cli", "up", "--sites", str(3)]', [False]),
        (python_mentions, '["site", "list", "--json"], ["server", "site", "list", "--json"]', [False, True]),
    ],
)
def test_each_kind_of_mistake_is_found(find, text, expected):
    assert [not fault(mention) for mention in find(text)] == expected
