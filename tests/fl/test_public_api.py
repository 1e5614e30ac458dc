"""The names that ``fl`` exports, their type stub and their reference page agree."""

import ast
import dataclasses
import importlib
import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

import fl

PAGE = (Path(__file__).parents[2] / "docs/reference/python-api.md").read_text()
SECTIONS = dict(re.findall(r"^## `([\w.]+)`\n(.*?)(?=^## |\Z)", PAGE, re.MULTILINE | re.DOTALL))


@pytest.mark.parametrize("package", SECTIONS)
def test_the_reference_lists_every_exported_name(package):
    module = importlib.import_module(package)
    assert [name for name in module.__all__ if f"`{name}`" not in SECTIONS[package] or not getattr(module, name)] == []


def test_the_type_stub_has_the_same_objects():
    tree = ast.parse(Path(fl.__file__).with_suffix(".pyi").read_text())
    stub = {}
    exec(compile(tree, "stub", "exec"), stub)
    assert {name: stub[name] for name in fl.__all__} == {name: getattr(fl, name) for name in fl.__all__}


def test_importing_the_package_imports_no_dependency():
    code = "import sys, fl; print(sorted(m for m in sys.modules if m.split('.')[0] in ('fl', 'numpy', 'server')))"
    printed = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout
    assert printed == "['fl', 'fl.system', 'fl.system.user_packages']\n"


def documented_functions():
    for package in SECTIONS:
        module = importlib.import_module(package)
        for found in (getattr(module, name) for name in module.__all__):
            members = [("", found)] if inspect.isroutine(found) else inspect.getmembers(found, inspect.isroutine)
            for name, function in members:
                is_public = not name.startswith("_") or (name == "__init__" and not dataclasses.is_dataclass(found))
                is_imported = inspect.ismodule(found) and function.__module__ != found.__name__
                # fedfleet calls these methods of a task, and always with a Path.
                is_hook = name in ("labels", "example_groups", "example_column", "write_shard")
                if is_public and not is_imported and not is_hook:
                    yield function


def test_every_parameter_for_a_path_takes_text():
    """mypy then checks that each function converts it."""
    hints = {
        f"{function.__qualname__}({name})": str(hint)
        for function in documented_functions()
        for name, hint in getattr(function, "__annotations__", {}).items()
        if name != "return" and re.search(r"\bPath\b", str(hint))
    }
    assert {"Client.of_home(home)", "to_csv(path)"} <= hints.keys()
    assert [place for place, hint in hints.items() if not re.search(r"\bstr\b", hint)] == []


def test_tasks_and_sites_convert_text_to_paths():
    table, images = fl.Tabular(target="y", columns=("x",), path="a"), fl.Images(classes=("x", "y"), centre="a")
    assert table.path == images.centre == fl.Text(base="a").base == fl.Site("ulm", "a").data_dir == Path("a")


def test_a_journal_is_read_and_reported_with_text_for_paths(tmp_path, monkeypatch):
    from fl.simulation import report

    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text('run.rounds = 1\ntask = { name = "digits", network = "linear" }\npopulation.sites = 2')
    result = fl.simulate(fl.Scenario.from_file("run.toml"), "out")
    assert (
        fl.Outcome.of("out", fl.load_state("out"), fl.Scenario.from_journal("out")).model_digest == result.model_digest
    )
    assert report.write("out").is_file()
    assert report.export.write(["out"], "out.csv").is_file()


def test_every_public_function_has_a_docstring():
    undocumented = [function for function in documented_functions() if not inspect.getdoc(function)]
    assert undocumented == []
