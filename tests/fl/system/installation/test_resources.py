"""The bundled examples and charts. ``tests/e2e/test_installed.py`` tests them in an installed package."""

import sys

import pytest

from fl import cli
from fl.system import package_loader


def test_an_example_is_copied_to_the_documented_path(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert cli.run(["init", "examples/digits"]) == 0
    assert capsys.readouterr().out == "examples/digits\n"
    (tmp_path / "examples/digits/run.toml").write_text("mine")
    assert cli.run(["init", "examples/digits"]) == 2
    assert "examples/digits already exists" in capsys.readouterr().err
    assert (tmp_path / "examples/digits/run.toml").read_text() == "mine"
    assert cli.run(["init", "examples/digits", "other"]) == 0
    assert cli.run(["init", "examples/digit"]) == 2
    assert "unknown example digit" in capsys.readouterr().err


def test_a_chart_is_found_by_its_name(capsys):
    assert cli.run(["fleet", "chart", "fl-site"]) == 0
    assert capsys.readouterr().out.endswith("/fl-site\n")
    assert cli.run(["fleet", "chart", "fl-sites"]) == 2
    assert "use fl-server or fl-site" in capsys.readouterr().err


def test_a_user_module_is_not_mistaken_for_a_fedfleet_package(tmp_path, monkeypatch):
    """If the program imported its own ``simulations`` first, loading fails and the program keeps its module."""
    (tmp_path / "simulations.py").write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    for name in [name for name in sys.modules if name.partition(".")[0] == "simulations"]:
        monkeypatch.delitem(sys.modules, name)
    theirs = __import__("simulations")
    with pytest.raises(ImportError, match="was imported as simulations, the name of a package of fedfleet"):
        package_loader.load("simulations")
    assert sys.modules.pop("simulations") is theirs
