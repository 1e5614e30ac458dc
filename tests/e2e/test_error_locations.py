"""The class and line of a task's exception reach the researcher's commands in a real federation."""

import re
from pathlib import Path

import pytest

from fl.journal.event_log import EVENTS
from fl.projects import plugins
from tests.support import failing_project
from tests.support.up import Up, fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

RUN = "\n[run]\nrounds = 1\n[round]\nmin_online = 3\n"
WORKING_TASK = """
import fl, torch
class T(fl.Task):
    def model(self):
        return torch.nn.Linear(1, 2)
    def train_data(self, site):
        return torch.utils.data.TensorDataset(torch.ones(40, 1), torch.arange(40) % 2)
    evaluation_data = train_data
"""


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    federation = Up(tmp_path_factory.mktemp("locations") / "home", "--num-sites", "3")
    yield federation
    federation.end()


@pytest.mark.parametrize("tables", ["secagg = false\n", ""], ids=["plain", "secure"])
@pytest.mark.parametrize(
    ("task", "what", "location"),
    [
        (
            'name = "scans.task:Scans"\nfails_in = "own loader, import"',
            "absent is not installed",
            failing_project.line_of("import"),
        ),
        ('name = "scans.task:Scans"\nfails_in = "own loader"', "KeyError", failing_project.line_of("look up")),
    ],
    ids=["import", "worker"],
)
def test_the_researcher_sees_the_class_and_line_but_not_the_text(
    running: Up, tmp_path: Path, tables: str, task: str, what: str, location: str
) -> None:
    plugins.write_files({name: text.encode() for name, text in failing_project.FILES.items()}, tmp_path)
    (tmp_path / "run.toml").write_text(f"{tables}[task]\n{task}{RUN}")
    started = fl("run", "start", tmp_path / "run.toml", home=running.home)
    assert started.returncode == 1, started.stderr
    (name,) = re.findall(r"run (\S+) is in the queue", started.stderr)
    for done in (started, fl("run", "show", name, home=running.home)):
        output = " ".join((done.stdout + done.stderr).split())
        assert re.search(rf"{what}: see the site's log, error code \w+ {re.escape(location)}", output), output
        assert failing_project.RECORD not in output


def test_an_undeclared_library_is_refused_at_submission_with_its_line(running: Up, tmp_path: Path) -> None:
    plugins.write_files({name: text.encode() for name, text in failing_project.FILES.items()}, tmp_path)
    (tmp_path / "run.toml").write_text(f'[task]\nname = "scans.needs_library:Task"{RUN}')
    started = fl("run", "start", tmp_path / "run.toml", home=running.home)
    assert started.returncode == 2, started.stderr
    assert "scans/needs_library.py:1 imports absent, which is neither sent nor declared" in started.stderr


def test_a_projects_file_is_named_by_its_path_in_the_project(running: Up, tmp_path: Path) -> None:
    files = {name: text.encode() for name, text in failing_project.FILES.items()}
    needed = {name: files[name] for name in ("scans/task.py", "scans/data.py")}
    plugins.write_files({**needed, "absent.py": b""}, tmp_path / "src")
    task = 'name = "scans.task:Scans"\nfails_in = "own loader"'
    (tmp_path / "run.toml").write_text(f"[task]\n{task}{RUN}[secagg]\n[code]\n")
    started = fl("run", "start", tmp_path / "run.toml", home=running.home)
    assert failing_project.line_of("look up").replace("scans/", "src/scans/") in started.stderr


@pytest.mark.cold  # the tests' fork server for fl up has imported the package server, unlike the real one
def test_a_task_in_edge_is_refused_at_submission_and_one_in_server_runs(tmp_path: Path, request) -> None:
    running = Up(tmp_path / "home", "--num-sites", "3")
    request.addfinalizer(running.end)
    for module, status, said in (("edge", 2, "rename it"), ("server", 0, "completed")):
        (tmp_path / f"{module}.py").write_text(WORKING_TASK)
        (tmp_path / "run.toml").write_text(f'[task]\nname = "{module}:T"{RUN}')
        done = fl("run", "start", tmp_path / "run.toml", home=running.home)
        assert done.returncode == status, done.stderr
        assert said in done.stdout + done.stderr


def test_a_private_round_records_no_line(running: Up, tmp_path: Path) -> None:
    task = 'name = "scans.task:Scans"\nfails_in = "data"'
    plugins.write_files({name: text.encode() for name, text in failing_project.FILES.items()}, tmp_path)
    (tmp_path / "run.toml").write_text(f"[task]\n{task}{RUN}[secagg]\n[privacy]\nepsilon = 4.0\n")
    started = fl("run", "start", tmp_path / "run.toml", home=running.home)
    assert started.returncode == 1, started.stderr
    (name,) = re.findall(r"run (\S+) is in the queue", started.stderr)
    events = next(running.home.glob(f"**/runs/{name}/{EVENTS}")).read_text()
    assert "see the site's log" in events
    assert "(at scans/" not in events
