"""An underscore means "used only in this file", so no module has one, and no other file imports a name with one."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[1]
PACKAGES = ("fl", "server", "edge", "simulations")
SOURCES = [path.relative_to(ROOT) for package in PACKAGES for path in (ROOT / package).rglob("*.py")]


def is_private(name):
    return name.startswith("_") and not name.startswith("__")


def private_names_used(source):
    """Yield the private names that a file imports from fedfleet, or reads from something that it has so imported."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = set()
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and (node.level or node.module.partition(".")[0] in PACKAGES):
            yield from (alias.name for alias in node.names if is_private(alias.name))
            imported |= {alias.asname or alias.name for alias in node.names if alias.name.islower()}
    for node in nodes:
        if isinstance(node, ast.Attribute) and is_private(node.attr) and getattr(node.value, "id", "") in imported:
            yield f"{node.value.id}.{node.attr}"


def test_every_module_has_a_plain_name():
    assert len(SOURCES) > 1000
    assert [str(path) for path in SOURCES if any(map(is_private, path.parts))] == []


def test_no_file_uses_a_private_name_of_another_module():
    used = {str(path): names for path in SOURCES if (names := list(private_names_used((ROOT / path).read_text())))}
    assert used == {}


def test_both_ways_to_use_a_private_name_are_found():
    source = "from fl.system import disk, _cache\nfrom os import _exit\ndisk._is_full(), disk.__name__, own._size"
    assert list(private_names_used(source)) == ["_cache", "disk._is_full"]
