"""No record's content leaves a site: search a real centre's files after runs that fail on malformed data."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.marked_records import HEAD, MARKER, OWN_TASK, ROW
from tests.support.up import Up, fl

pytestmark = [pytest.mark.federation, pytest.mark.guarantee]

MEAN_APP = Path(__file__).parent / "apps" / "mean"
SITES = ("site-1", "site-2", "site-3")
RUN = "\n[run]\nrounds = 1\n[round]\nwait_s = 0.5\nowner_wait_s = 0.5\nmin_online = 3\n"
TABULAR = '[task]\nname = "tabular"\ntarget = "ill"\ncolumns = ["age", "crp"]\nclasses = [0, 1]' + RUN
OWN = '[task]\nname = "own:Own"\nhow = "odd"' + RUN
RAISES = """
from pathlib import Path

from flwr.clientapp import ClientApp

app = ClientApp()


@app.train()
def train(message, context):
    raise ValueError(next(Path(context.node_config["data-dir"]).iterdir()).read_text())
"""


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    """Sites that each have one table with a comma too many, and a marker in every field and in its name."""
    directory = tmp_path_factory.mktemp("disclosure")
    good = ROW.format(born="1950-01-01", age=50, crp=1.5, ill=1)
    (directory / "all.csv").write_text(HEAD + 6 * good.replace(MARKER, "somebody"))
    (directory / "run.toml").write_text(TABULAR)
    arguments = ("--num-sites", "3", "--task", str(directory / "run.toml"), "--data", str(directory / "all.csv"))
    federation = Up(directory / "home", *arguments)
    for site in SITES:
        data = federation.home / "sites" / site / "data"
        for file in data.iterdir():
            file.unlink()
        (data / f"{MARKER}.csv").write_text(HEAD + good + f"{MARKER}1,{MARKER}2,{MARKER}3,40,1.5,1\n")
    yield federation
    federation.end()


def flower_app(directory: Path) -> Path:
    shutil.copytree(MEAN_APP, directory)
    (directory / "mean_app" / "client.py").write_text(RAISES)
    return directory


def test_a_malformed_record_does_not_leave_its_site(running: Up, tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(OWN_TASK)
    files = {"tabular": f"secagg = false\n{TABULAR}", "secure": TABULAR, "own": OWN}
    for name, text in files.items():
        (tmp_path / f"{name}.toml").write_text(text)
        done = fl("run", "start", tmp_path / f"{name}.toml", home=running.home)
        assert done.returncode == 1, done.stderr
        assert MARKER not in done.stdout + done.stderr
    done = fl("run", "start", "--app", flower_app(tmp_path / "app"), home=running.home)
    assert MARKER not in done.stdout + done.stderr
    of_sites = running.home / "sites"
    centre = [path for path in running.home.rglob("*") if path.is_file() and of_sites not in path.parents]
    assert len(centre) > 10
    assert [path for path in centre if MARKER.encode() in str(path).encode() + path.read_bytes()] == []
    owner = fl("site", "status", home=running.home / "sites" / "site-1").stdout
    assert MARKER in owner
