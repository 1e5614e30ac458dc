"""Only the handshake and the upgrade modules know an earlier release of fedfleet."""

import re
from pathlib import Path

import pytest

import fl

ROOT = Path(__file__).parents[1]
PACKAGES = ("fl", "server", "edge", "simulations", "helm")
SUFFIXES = (".py", ".pyi", ".proto", ".html", ".js", ".jinja", ".tpl", ".yaml", ".txt")
ALLOWED = (
    "fl/protocol/handshake.py",
    "fl/journal/upgrade",
    "fl/policy/upgrade.py",
    "fl/tasks/script/supplied/fedfleet_site/upgrade.py",
    "server/store/migrations/",
    "edge/upgrade",
    "edge/fleet/upgrade.py",
)
PEER = r"(?:fedfleet|site|centre|client|runner|link|gateway|chart|(?:task |site )?image|journal)s?"
MENTION = re.compile(
    rf"\b(?:older|old) {PEER}\b|\b(?:older|old|earlier) (?:releases?|centres?|fedfleet)\b"
    r"|(?<![\w.:\"'/=-])(?<!: )0\.\d\.0(?![\w.-]*[\w\"'])"
    r"|\b(?:43af465|47a502a|9738fb56|aa465822|4733e675|f28274a1)"
    r"|\bdeprecated\b|\breleased (?:name|key|form|wording|signature|class|code)",
    re.IGNORECASE,
)


def mentions(text):
    return MENTION.findall(re.sub(r"\s*\n\s*#?\s*", " ", text))


def test_no_other_source_file_mentions_an_earlier_release():
    files = [path for package in PACKAGES for path in (ROOT / package).rglob("*") if path.suffix in SUFFIXES]
    names = [path.relative_to(ROOT).as_posix() for path in files]
    assert len(names) > 1000
    found = {name: mentions((ROOT / name).read_text()) for name in names if not name.startswith(ALLOWED)}
    assert {name: texts for name, texts in found.items() if texts} == {}


@pytest.mark.parametrize("text", ["an older\n    # site", "sites before 0.3.0.", "Deprecated alias", "as of 0.5.0"])
def test_a_mention_is_found(text):
    assert mentions(text)


@pytest.mark.parametrize("text", [f'version = "{fl.__version__}"', "fl-site:0.6.0", "127.0.0.0/8", "an older kernel"])
def test_other_texts_are_no_mentions(text):
    assert not mentions(text)
