"""The names that ``fl`` exports, their type stub and their reference page agree."""

import ast
import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

import fl
from fl.system.deprecation import MOVED_NAMES

PAGE = (Path(__file__).parents[2] / "docs/reference/python-api.md").read_text()
SECTIONS = dict(re.findall(r"^## `([\w.]+)`\n(.*?)(?=^## |\Z)", PAGE, re.MULTILINE | re.DOTALL))


@pytest.mark.parametrize("package", SECTIONS)
def test_the_reference_lists_every_exported_name(package):
    module = importlib.import_module(package)
    current = [name for name in module.__all__ if name not in MOVED_NAMES.get(package, ())]
    assert [name for name in current if f"`{name}`" not in SECTIONS[package] or not getattr(module, name)] == []


def test_the_type_stub_has_the_same_objects():
    tree = ast.parse(Path(fl.__file__).with_suffix(".pyi").read_text())
    stub = {}
    exec(compile(tree, "stub", "exec"), stub)
    assert {name: stub[name] for name in fl.__all__} == {name: getattr(fl, name) for name in fl.__all__}


def test_importing_the_package_imports_no_dependency():
    code = "import sys, fl; print(sorted(m for m in sys.modules if m.split('.')[0] in ('fl', 'numpy', 'server')))"
    printed = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout
    assert printed == "['fl', 'fl.system', 'fl.system.deprecation']\n"
