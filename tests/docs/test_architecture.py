"""The functions, packages and files that ARCHITECTURE.md names are where it says."""

import re

import pytest

from tests.support import pages

PAGE = (pages.ROOT / "ARCHITECTURE.md").read_text()
LOCATED = re.findall(r"((?:`[\w.]+`, )?`[\w.]+`) \(`([\w/]+\.py)`\)", PAGE)


def test_every_function_is_in_the_file_beside_it():
    assert len(LOCATED) > 30
    missing = [
        f"{name} in {file}"
        for names, file in LOCATED
        for name in re.findall(r"\w+", names)
        if not re.search(rf"(def|class) {name}\b", (pages.ROOT / file).read_text())
    ]
    assert missing == []


@pytest.mark.parametrize("top", ["fl", "server", "edge"])
def test_a_table_has_every_subpackage_and_nothing_that_is_gone(top):
    table = PAGE.partition(f": `{top}`\n")[2].partition("\n## ")[0]
    listed = set(re.findall(r"`(\w+)`", " ".join(re.findall(r"^\|(.*?)\|", table, re.MULTILINE))))
    packages = {path.parent.name for path in (pages.ROOT / top).glob("*/__init__.py")}
    modules = {path.stem for path in (pages.ROOT / top).glob("*.py")}
    assert packages - {"monitoring"} <= listed <= packages | modules
