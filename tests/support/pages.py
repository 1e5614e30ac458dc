"""List the documentation pages and extract their code blocks, links and commands, for ``tests/docs``."""

import re
import shlex
from pathlib import Path

import click

from fl.commands import tree

ROOT = Path(__file__).parents[2]
ROOT_PAGES = ("README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "SECURITY.md", "CHANGELOG.md", "benchmarks/README.md")
FENCE = re.compile(r"^```(\w*) ?([^\n`]*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^(#+) (.*)$", re.MULTILINE)
LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
COMMAND = re.compile(r"^(fl(?: .*)?)$", re.MULTILINE)
PROMPT = re.compile(r"^\$ (fl(?: .*)?)$", re.MULTILINE)
INLINE = re.compile(r"`(fl [^`]+)`")


def pages():
    """Every page, as a path from the root."""
    found = [ROOT / name for name in ROOT_PAGES if (ROOT / name).is_file()]
    found += [*(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*.md")]
    return sorted(str(path.relative_to(ROOT)) for path in found)


def read(page):
    """Return a page, or with ``page#anchor`` one of its sections, including the subsections."""
    path, _, wanted = str(page).partition("#")
    text = (ROOT / path).read_text(encoding="utf-8")
    if not wanted:
        return text
    headings = list(HEADING.finditer(FENCE.sub(lambda block: " " * len(block[0]), text)))
    (first,) = [heading for heading in headings if _anchor(heading[2]) == wanted]
    ends = [it.start() for it in headings if it.start() > first.start() and len(it[1]) <= len(first[1])]
    return text[first.start() : min(ends, default=len(text))]


def blocks(page):
    """Return a page's fenced blocks as (language, file name, text)."""
    return FENCE.findall(read(page))


def fences(page, *languages):
    """The text of the fenced blocks in some languages."""
    return [text for language, _, text in blocks(page) if language in languages]


def prose(page):
    """A page without its fenced blocks."""
    return FENCE.sub("", read(page))


def links(page):
    """Relative links of a page, as path and anchor."""
    for target in LINK.findall(prose(page)):
        if "://" not in target and not target.startswith("mailto:"):
            yield target.partition("#")[::2]


def anchors(page):
    """Return the anchors that GitHub generates for a page's headings."""
    return [_anchor(title) for _, title in HEADING.findall(prose(page))]


def _anchor(title):
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def typed(page):
    """Yield the fl commands in a page's fenced blocks. In a block with prompts, only the lines with a prompt count."""
    for text in fences(page, "", "sh", "console"):
        yield from (PROMPT if PROMPT.search(text) else COMMAND).findall(text.replace("\\\n", " "))


def mentioned(page):
    """Return the fl commands in a page's inline code."""
    return INLINE.findall(prose(page))


def commands():
    """Return every installed command, keyed by its path, such as ``run start``."""
    return dict(_walk(tree.build(), ()))


def _walk(command, words):
    yield " ".join(words), command
    for name, sub in getattr(command, "commands", {}).items():
        yield from _walk(sub, (*words, name))


def faults(line, known):
    """Return the unknown command or the unknown options of an fl command line."""
    words = shlex.split(line.replace("…", ""), comments=True)[1:]
    command, path = known[""], []
    while words and isinstance(command, click.Group) and words[0] in command.commands:
        path.append(words.pop(0))
        command = command.commands[path[-1]]
    if words and isinstance(command, click.Group) and not words[0].startswith("-"):
        return [f"no command {words[0]} in fl {' '.join(path)}"]
    names = {"--help", "-h", "--verbose"}
    for parameter in command.params:
        names |= {*parameter.opts, *parameter.secondary_opts}
    return [f"fl {' '.join(path)} has no {word}" for word in words if word.startswith("-") and word not in names]
