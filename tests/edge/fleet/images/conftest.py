"""A tiny checkout in place of the real one, with its own cache and none of this computer's settings."""

import json
import os
import shutil

import pytest

from edge.fleet.images import recipe
from fl import cli
from fl.system.installation import resources


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    root = tmp_path / "checkout"
    for name in ("helm/README.md", "images/requirements.txt", "fl/module.py", "Containerfile"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("# first\n")
    for name in (".dockerignore", "pyproject.toml"):
        shutil.copy(recipe.root() / name, root)
    monkeypatch.setattr(resources, "HERE", root / "fl")
    for name in list(os.environ):
        if name.startswith("PIP_") or name.upper().endswith("_PROXY") or name == "FEDFLEET_ENGINE":
            monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    monkeypatch.setenv("FEDFLEET_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("FEDFLEET_BASE_IMAGE", "scratch")
    monkeypatch.chdir(tmp_path)
    return root


@pytest.fixture
def images(capsys):
    """Run ``fl fleet images``, and return its images."""

    def run(arguments):
        status = cli.run(["fleet", "images", *arguments.split(), "--json"])
        output = capsys.readouterr()
        assert status == 0, output
        return json.loads(output.out)["images"]

    return run


@pytest.fixture
def refused(capsys):
    """Run ``fl fleet images``, and return its error."""

    def run(arguments, status=2):
        assert cli.run(["fleet", "images", *arguments.split()]) == status
        return capsys.readouterr().err

    return run
