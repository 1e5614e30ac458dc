"""A real federation checks a Flower app's requirements before the first round."""

import shutil
from pathlib import Path

import pytest

from tests.support.up import Up, fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    federation = Up(tmp_path_factory.mktemp("running") / "home", "--num-sites", "2")
    yield federation
    federation.end()


def start(running, tmp_path, imports):
    """Run an app that declares a package which nobody has, and a version that nobody has."""
    app = shutil.copytree(Path(__file__).parent / "apps" / "mean", tmp_path / "app")
    project, client = app / "pyproject.toml", app / "mean_app" / "client.py"
    project.write_text(project.read_text().replace('"numpy"', '"numpy<1", "absent-tool"'))
    client.write_text(client.read_text() + imports)
    return fl("run", "start", "--app", app, home=running.home)


def test_an_app_that_does_not_import_what_is_missing_runs_with_warnings(running, tmp_path):
    done = start(running, tmp_path, "")
    assert done.returncode == 0, done.stderr
    for words in ("the centre lacks absent-tool, numpy<1 (", "site-1, site-2 lack absent-tool, numpy<1 ("):
        assert words in done.stdout + done.stderr


def test_an_app_that_no_site_can_import_stops_before_its_first_round(running, tmp_path):
    done = start(running, tmp_path, "import absent_tool\n")
    assert done.returncode != 0
    assert "no online site can import the ClientApp; missing: absent-tool, numpy<1 (" in done.stderr
    assert "at site-1, site-2" in done.stderr
    assert "ROUND" not in done.stdout + done.stderr
