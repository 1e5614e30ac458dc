"""A public module or name is released, moved there from a released one, or documented in ``python-api.md``.

A public name is supported forever, so any other needs a leading underscore on itself, its module or its package.
"""

import ast
import re
from pathlib import Path

import pytest

from fl.system.deprecation import MOVED_MODULES, MOVED_NAMES
from tests.support import interfaces

ROOT = Path(__file__).parents[1]
EXEMPT = re.compile(r"\._|_pb2|\.migrations\b|\.deprecat|:_|:log$")
"""Private names, generated code, migrations, the adapters of released names, and a module's logger."""


def statements(body):
    """The module-level statements, including conditional ones."""
    for node in body:
        yield node
        if isinstance(node, ast.If | ast.Try) and "__main__" not in ast.unparse(getattr(node, "test", ast.Pass())):
            yield from statements([*node.body, *node.orelse])


def parse(source):
    """The names that a module defines, and the origin of each name that it imports."""
    defined, imported = set(), {}
    for node in statements(ast.parse(source).body):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            defined.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in getattr(node, "targets", None) or [node.target]:
                defined |= {one.id for one in getattr(target, "elts", [target]) if isinstance(one, ast.Name)}
        elif isinstance(node, ast.ImportFrom):
            imported |= {one.asname or one.name: f"{node.module}:{one.name}" for one in node.names}
    return defined, imported


@pytest.fixture(scope="module")
def modules():
    paths = [path for package in interfaces.PACKAGES for path in (ROOT / package).rglob("*.py")]
    paths.append(ROOT / "fl" / "__init__.pyi")  # the origins of its lazy names
    found = {}
    for path in paths:
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        defined, imported = parse(path.read_text())
        found[name] = (found[name][0] if name in found else defined), imported
    return found


def promised(page):
    """Yield the module and the name of everything released or documented; a module itself has an empty name."""
    for head, entries in interfaces.read(interfaces.RECORD.read_text()).items():
        if head.endswith("::"):
            yield tuple(head[:-2].rsplit(".", 1))
        else:
            yield from ((head[:-1], entry.partition("(")[0]) for entry in ["", *entries])
    for module, text in re.findall(r"(?ms)^## `([\w.]+)`$(.*?)(?=^## |\Z)", page):
        yield from ((module, name) for name in ["", *re.findall(r"`(\w+)`", text)])


def undocumented(modules, page):
    allowed = set()
    for module, name in promised(page):
        place = MOVED_NAMES.get(module, {}).get(name) or f"{MOVED_MODULES.get(module, module)}:{name}"
        while place and place not in allowed:
            owner, _, attribute = place.partition(":")
            allowed |= {place, *(f"{owner.rsplit('.', up)[0]}:" for up in range(owner.count(".") + 1))}
            place = owner in modules and modules[owner][1].get(attribute)
    found = {f"{module}:{name}" for module, (defined, _) in modules.items() for name in ["", *defined]}
    unrecorded = tuple(f"{module}:" for module in interfaces.PATCHES_THE_PROCESS)
    return sorted(place for place in found - allowed if not (EXEMPT.search(place) or place.startswith(unrecorded)))


PAGE = (ROOT / "docs" / "reference" / "python-api.md").read_text()


def test_every_new_public_name_is_documented(modules):
    found = undocumented(modules, PAGE)
    assert not found, "add a leading underscore, or document it in python-api.md:\n" + "\n".join(found)


def test_a_new_module_or_name_is_found_until_it_is_private_or_documented(modules):
    new = parse("def create(): ...\nif True:\n    LIMIT, _other = 1, 2")
    changed = modules | {"fl.new": new, "fl._new": new, "fl._new.part": new, "fl.seeding": parse("class Task: ...")}
    assert undocumented(changed, PAGE) == ["fl.new:", "fl.new:LIMIT", "fl.new:create", "fl.seeding:Task"]
    assert undocumented(changed, PAGE + "## `fl.new`\n`create`") == ["fl.new:LIMIT", "fl.seeding:Task"]
