"""The simulation tutorial: its sweep matches its table, and its Python code runs."""

import re
import tomllib

import pytest

from simulations import Scenario
from tests.support import pages

PAGE = "docs/tutorials/simulate.md"


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (text,) = pages.fences(PAGE, "toml")
    (tmp_path / "clinics.toml").write_text(text)
    return tmp_path / "clinics.toml"


def test_the_sweep_of_the_page_has_the_runs_of_its_table(file):
    labels = {variant.label for variant in Scenario.from_file(file).variants()}
    assert len(labels) == 4
    for label in labels:
        strategy, share = re.fullmatch(r"strategy-(\w+)_over_selection-([\d.]+)", label).groups()
        assert f"\n{strategy}, over_selection {float(share):g} " in pages.read(PAGE)


def test_the_python_of_the_page_runs(file, capsys):
    text = file.read_text().replace("rounds = 20", "rounds = 2")
    assert tomllib.loads(text)["run"]["rounds"] == 2
    file.write_text(text)
    (code,) = pages.fences(PAGE, "python")
    exec(compile(code, PAGE, "exec"), {})
    assert re.findall(r"^(0\.\d) \{", capsys.readouterr().out, re.M) == ["0.0", "0.3"]
