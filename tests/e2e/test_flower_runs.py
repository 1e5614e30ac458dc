"""The files that a Flower app's run writes, and how the run ends when sites or the centre fail.

The federation is started with an unwritable ``HOME`` and an unreachable proxy.
"""

import contextlib
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.flwr_cli import Flwr
from tests.support.up import FL, Up, fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

MEAN_APP = Path(__file__).parent / "apps" / "mean"
LEGACY_APP = MEAN_APP.with_name("legacy")


NOBODY = "http://127.0.0.1:9"
"""A port that nothing listens on."""


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    proxies = dict.fromkeys(("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY", "all_proxy"), NOBODY)
    home = tmp_path_factory.mktemp("running") / "home"
    options = ("--num-sites", "2", "--node-config", 'offset=0.5 place="here"')
    federation = Up(home, *options, HOME="/dev/null", no_proxy="", NO_PROXY="", **proxies)
    yield federation
    federation.end()


@pytest.fixture
def full_disk(tmp_path):
    """Temporarily put a directory on a full file system."""
    folder = tmp_path / "full"
    folder.mkdir()
    argv = ["mount", "-t", "tmpfs", "-o", "size=64k", "none", str(folder)]
    if os.geteuid() != 0 or subprocess.run(argv, capture_output=True).returncode:
        pytest.skip("only root mounts a small file system")
    with contextlib.suppress(OSError), (folder / "ballast").open("wb", buffering=0) as file:
        while file.write(b"\0" * 4096):
            pass

    @contextlib.contextmanager
    def under(place):
        aside = place.rename(place.with_name("aside"))
        place.symlink_to(folder)
        yield
        place.unlink()
        aside.rename(place)

    yield under
    subprocess.run(["umount", "--lazy", str(folder)], check=True)


def changed(tmp_path, file, old, new, name="app"):
    """Copy the app and replace a string in one of its files."""
    app = shutil.copytree(MEAN_APP, tmp_path / name)
    text = (app / "mean_app" / file).read_text()
    assert old in text
    (app / "mean_app" / file).write_text(text.replace(old, new))
    return app


def test_flwr_run_needs_only_the_printed_command(running, tmp_path):
    variable, _, *arguments = running.log.read_text().partition("run a Flower app with: ")[2].split()[:5]
    flwr = Flwr(tmp_path, "", "")
    flwr.home = Path(variable.removeprefix("FLWR_HOME="))
    assert (flwr.home / "credentials.yaml").stat().st_mode & 0o777 == 0o600
    output = flwr.run(*arguments)
    assert "hello 1.0\n" in output
    assert "is completed" in output


def test_each_run_writes_to_its_own_directory(running, tmp_path):
    app = changed(
        tmp_path, "server.py", '    print("the mean', '    open("mean.txt", "x").write("1.5")\n    print("the mean'
    )
    client = app / "mean_app" / "client.py"
    client.write_text(
        client.read_text().replace(
            "    content = ",
            '    open("own.txt", "x").write(str(own[0] + context.node_config["offset"]))\n    content = ',
        )
    )
    (tmp_path / "changes.toml").write_text("rounds = 1\n")
    found = []
    for _ in range(2):
        done = fl("run", "start", "--app", app, "-c", tmp_path / "changes.toml", home=running.home)
        assert done.returncode == 0, done.stderr
        folder = done.stderr.partition("the app's files are in ")[2].split("\n")[0]
        assert (Path(folder) / "mean.txt").read_text() == "1.5"
        found.append(folder)
    at_site = [path.read_text() for path in (running.home / "sites/site-2/runs").glob("*/own.txt")]
    assert at_site == ["2.5", "2.5"]
    assert found[0] != found[1]
    name = Path(found[0]).parent.name
    assert json.loads(fl("run", "show", name, "--json", home=running.home).stdout)["files"] == found[0]


def test_a_run_in_which_every_site_fails_has_failed(running, tmp_path):
    app = changed(tmp_path, "client.py", "    own = ", "    raise ValueError('no such column')\n    own = ")
    done = fl("run", "start", "--app", app, "-c", "rounds=1", "--json", home=running.home)
    assert done.returncode == 1
    result = json.JSONDecoder().raw_decode(done.stdout)[0]
    assert result["status"] == "failed"
    assert "every site failed; site-" in result["reason"]
    assert "ValueError" in result["reason"]


def test_a_federation_that_flowers_superlink_does_not_have_is_refused(running):
    done = fl("run", "start", "--app", MEAN_APP, "--federation", "@ada/clinics", home=running.home)
    assert done.returncode == 2
    assert "there is no federation @ada/clinics" in done.stderr


def test_a_site_at_which_the_app_cannot_be_imported_is_named(running, tmp_path):
    missing = 'import os\nif "site-2" in os.environ["FLWR_HOME"]:\n    import no_such_package\nimport time'
    app = changed(tmp_path, "client.py", "import time", missing)
    done = fl("run", "start", app, home=running.home)
    assert done.returncode == 0, done.stderr
    assert "the mean is [1.0, 1.0, 1.0]" in done.stdout
    line = "site-2 failed on every request: ModuleNotFoundError, no_such_package is not installed"
    assert line in done.stdout + done.stderr


def test_apps_of_one_name_and_version_do_not_mix(running, tmp_path):
    apps = [
        changed(tmp_path, "client.py", '["partition-id"])', f'["partition-id"]) + {10 * n}', name=f"app-{n}")
        for n in (1, 2)
    ]
    for app, mean in zip(apps, (11.5, 21.5), strict=True):
        assert f"the mean is [{mean}, " in fl("run", "start", app, home=running.home).stdout


def test_a_full_disk_at_a_site_is_reported_without_its_paths(running, tmp_path, full_disk):
    app = changed(tmp_path, "client.py", "import time", "import time  # another app than before")
    with full_disk(running.home / "sites/site-1/runner/apps"):
        done = fl("run", "start", app, home=running.home)
    output = done.stdout + done.stderr
    assert "site-1 failed on every request: cannot write the app's files to the site's disk: No space left" in output
    assert "sites/site-1" not in output


def test_a_full_disk_at_the_centre_is_reported_and_leaves_no_partial_app(running, tmp_path, full_disk):
    app = changed(tmp_path, "server.py", "import numpy", "# another app than before\nimport numpy")
    apps = running.home / "server/superlink/flower/apps"
    with full_disk(apps):
        done = fl("run", "start", app, home=running.home)
        assert [path.name for path in apps.iterdir()] == ["ballast"]
    assert done.returncode == 1
    assert "No space left on device, 0 MiB left on that disk" in done.stderr.splitlines()[-2]
    assert "the mean is [1.5" in fl("run", "start", app, home=running.home).stdout


def test_an_app_with_flowers_legacy_api_runs_at_sites_and_in_the_simulator(running, tmp_path):
    assert "the mean is [1.5, 1.5, 1.5]" in fl("run", "start", LEGACY_APP, home=running.home).stdout
    argv = [FL, "sim", "run", LEGACY_APP, "--num-sites", "2", "--out", tmp_path / "run"]
    assert "the mean is [1.5, 1.5, 1.5]" in subprocess.run(argv, capture_output=True, text=True, check=True).stdout
