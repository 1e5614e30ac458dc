"""Every Python name that the manual imports or mentions exists."""

import pkgutil
import re

import pytest

from tests.support import pages

IMPORT = re.compile(r"^\s*from ((?:fl|edge|server|simulations)(?:\.\w+)*) import (\([^)]*\)|.*)", re.MULTILINE)
DOTTED = re.compile(r"(?<![\w./-])fl(?:\.\w+)+")
INLINE_CODE = re.compile(r"`([^`\n]+)`")


def names_in(page):
    inline = [text for text in INLINE_CODE.findall(pages.prose(page)) if re.search(r"\bfl\b", text)]
    code = "\n".join([*pages.fences(page, "python"), *inline])
    code = re.sub(r"#.*|\bas \w+", "", code)
    for module, imported in IMPORT.findall(code):
        yield from (f"{module}.{name}" for name in re.findall(r"\w+", imported))
    yield from (name for name in DOTTED.findall(code) if not name.endswith((".py", ".org", ".internal")))


def exists(name):
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


@pytest.mark.parametrize("page", [page for page in pages.pages() if page != "CHANGELOG.md"])
def test_every_python_name_resolves(page):
    assert [name for name in names_in(page) if not exists(name)] == []


def test_imports_and_mentions_are_found():
    assert {"fl.tasks.hub", "fl.tasks.create"} <= set(names_in("docs/tutorials/fine-tune-a-language-model.md"))
    assert "fl.tasks.hub.FILES" in set(names_in("docs/how-to/pretrained-weights.md"))
    assert not exists("fl.tasks.hub.NO_SUCH_NAME")
