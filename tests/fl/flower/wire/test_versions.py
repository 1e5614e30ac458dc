"""Only tested versions of Flower can be installed with fedfleet, or start a centre or a site."""

import os
import subprocess
import sys
import tomllib

import pytest
from packaging.specifiers import SpecifierSet
from packaging.version import Version

from fl.errors import ConfigError
from fl.flower.wire.versions import require_supported_flower
from tests.support.flower_versions import ASKED, KNOWN, ROOT
from tests.support.lowest_versions import direct_requirements


def install_broken_flower(folder, version):
    metadata = folder / f"flwr-{version}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Name: flwr\nVersion: {version}\n")
    (folder / "flwr.py").write_text("raise ImportError('a private name is gone')")


def test_the_range_and_the_pin_match_the_tested_versions():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    ranges = {requirement.specifier for requirement in direct_requirements(project) if requirement.name == "flwr"}
    assert ranges == {SpecifierSet(f">={KNOWN[0]},<={KNOWN[-1]}")}
    assert f"flwr=={KNOWN[-1]}" in (ROOT / "constraints.txt").read_text().splitlines()
    minors = [Version(version).minor for version in KNOWN]
    assert set(minors) == set(range(minors[0], minors[-1] + 1))


@pytest.mark.parametrize("version", ["1.40.0", "1.41.99", f"{KNOWN[-1]}.post1", "2.0.0"])
def test_another_version_is_refused_unless_it_is_on_trial(tmp_path, monkeypatch, version):
    install_broken_flower(tmp_path, version)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv(ASKED, "1.0.0")
    with pytest.raises(ConfigError, match=f"flwr {version} in .* is not supported"):
        require_supported_flower()
    monkeypatch.setenv(ASKED, version)
    require_supported_flower()


@pytest.mark.parametrize("command", ["server up --log human", "site run", "up", "demo"])
@pytest.mark.extended
def test_commands_refuse_before_they_import_flower_or_write_state(tmp_path, command):
    install_broken_flower(tmp_path, "2.0.0")
    argv = [sys.executable, "-m", "fl.cli", *command.split()]
    env = {**os.environ, "PYTHONPATH": str(tmp_path)}
    done = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == ConfigError.exit_status, done.stderr
    error, hint = done.stderr.splitlines()
    assert "flwr 2.0.0 in" in error
    assert hint.endswith(f"pip install flwr=={KNOWN[-1]}")
    assert not (tmp_path / ".fedfleet").exists()
