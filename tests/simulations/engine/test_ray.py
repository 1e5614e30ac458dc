"""Simulations on Ray: what is checked before Ray starts, and the tests on a real cluster in ``on_ray_cluster.py``."""

import dataclasses
import sys
from pathlib import Path

import pytest

from fl import cli
from fl.errors import ConfigError
from fl.runfile import RunConfig
from simulations.engine.ray.actors import Resources
from simulations.engine.ray.connection import RayOptions
from simulations.engine.ray.environment import Environment, fingerprint, imported_files
from simulations.sweep import ray as sweep_ray
from tests.support import ray_cluster, task_projects
from tests.support.suite import tiers
from tests.support.task_projects import write


@pytest.mark.extended
@pytest.mark.timeout(2500)
def test_simulations_work_on_a_ray_cluster():
    if reason := ray_cluster.missing():
        pytest.skip(reason)
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-m", "", "-p", "no:cacheprovider"]
    command += tiers.NESTED_OPTIONS
    file = Path(__file__).with_name("on_ray_cluster.py")
    result = ray_cluster.run_isolated([*command, str(file)], capture_output=True, text=True, timeout=2400)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.fixture(autouse=True)
def isolated_process(request, monkeypatch, tmp_path):
    """The other tests cannot import Ray, so they cannot start it outside a network namespace."""
    if request.function is not test_simulations_work_on_a_ray_cluster:
        monkeypatch.setitem(sys.modules, "ray", None)
        monkeypatch.setattr(sys, "path", list(sys.path))
        monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("run first-steps --ray-address head", "cannot read the Ray address 'head'"),
        ("run first-steps --ray-address http://head:8265", "cannot read the Ray address"),
        ("sweep first-steps --ray-address head:99999", "cannot read the Ray address"),
        ("run first-steps --ray-gpus 1", "--ray-gpus needs --ray-address"),
        ("run first-steps --ray-address auto --ray-gpus 2", "must be 0, or from 0.001 to 1"),
        ("run first-steps --ray-address auto --ray-gpus nan", "must be 0, or from 0.001 to 1"),
        ("run first-steps --ray-address auto", "needs Ray, which is not installed"),
        ("sweep first-steps --seeds 1 --ray-address auto", "needs Ray, which is not installed"),
        ("run private-hospitals --ray-address auto", "[privacy] cannot be distributed"),
    ],
)
def test_what_cannot_run_on_ray_is_refused_and_leaves_nothing_behind(arguments, message, capsys):
    assert cli.run(["sim", *arguments.split(), "--out", "out"]) == 2
    assert message in capsys.readouterr().err
    assert not Path("out").exists()


class Nodes:
    """Describes clusters that this computer cannot hold, in the format of ``ray.nodes``."""

    def __init__(self, *resources):
        self._nodes = [{"Alive": True, "Resources": node} for node in resources]

    def nodes(self):
        return [*self._nodes, {"Alive": False, "Resources": {"CPU": 64, "GPU": 8}}]


@pytest.mark.parametrize(
    ("device", "threads", "gpus", "reserved", "actors"),
    [
        ("cpu", 1, None, 0, 10),
        ("cpu", 4, None, 0, 1),  # 3 CPUs are left on each of two nodes
        ("auto", 1, None, 1, 2),
        ("auto", 1, 0, 0, 10),
        ("cuda", 1, 0.4, 0.4, 4),  # a share cannot span two GPUs
        ("cuda", 1, 0.1, 0.1, 7),
    ],
)
def test_actors_are_counted_per_live_node(device, threads, gpus, reserved, actors):
    cluster = Nodes({}, {"CPU": 3}, {"CPU": 7, "GPU": 2})
    resources = Resources.for_training(cluster, RayOptions("auto", gpus), [device], threads)
    assert (resources.gpus, resources.capacity(cluster)) == (reserved, actors)


def test_a_gpu_is_required_only_if_the_run_asks_for_one():
    cluster, options = Nodes({"CPU": 2}), RayOptions("auto")
    assert Resources.for_training(cluster, options, ["auto"], 1).capacity(cluster) == 2
    with pytest.raises(ConfigError, match="has 1 CPU and 1 GPU for a worker; in total it has 2 CPUs and 0 GPUs"):
        Resources.for_training(cluster, options, ["cuda"], 1).check_capacity(cluster, "")
    with pytest.raises(ConfigError, match=r"training\.device is cpu, but --ray-gpus is 1"):
        Resources.for_training(cluster, RayOptions("auto", 1), ["cpu"], 1)


def test_only_the_modules_that_a_task_imports_are_copied(tmp_path):
    files = {
        "my_task.py": "import fl, numpy, statistics\ndef later():\n    from my_lib.inner import x",
        "my_lib/__init__.py": "",
        "my_lib/inner.py": "import my_helper, my_task",
        "my_helper.py": "not Python at all",
    }
    unrelated = {"credentials.py": "", "fl/__init__.py": "", "numpy/notes.py": "", "statistics.py": ""}
    assert imported_files(["my_task"], write(tmp_path, files | unrelated)).keys() == files.keys()


def test_a_node_with_an_old_module_gets_the_drivers_and_keeps_the_files_next_to_it(tmp_path):
    project = write(tmp_path / "project", {"my_task.py": "new = 1", "labels.txt": "cat"})
    environment = Environment.capture(["my_task:Task"], project, [])
    assert environment.reproduce(tmp_path / "copy") == project
    write(project, {"my_task.py": "old = 1"})
    sys.path.insert(0, str(project))
    root = environment.reproduce(tmp_path / "copy")
    assert [(root / name).read_text() for name in ("my_task.py", "labels.txt")] == ["new = 1", "cat"]
    assert str(project) not in sys.path
    assert (project / "my_task.py").read_text() == "old = 1"


def test_a_node_with_other_data_or_versions_is_refused(tmp_path):
    data = write(tmp_path / "data", {"a/rows.csv": "1,2"})
    environment = Environment.capture(["tabular"], None, [{"path": str(data), "separator": "/"}])
    assert list(environment.data) == [data]
    older = dataclasses.replace(environment, versions={**environment.versions, "torch": "1.0"})
    with pytest.raises(ConfigError, match=r"has torch 2\..*, but this computer has 1\.0"):
        older.reproduce(tmp_path / "copy")
    write(data, {"a/rows.csv": "1,3"})
    with pytest.raises(ConfigError, match="data has other content on Ray node"):
        environment.reproduce(tmp_path / "copy")


def test_journals_hidden_files_and_link_cycles_do_not_change_a_fingerprint(tmp_path):
    before = fingerprint(write(tmp_path, {"rows.csv": "1"}))
    write(tmp_path, {"runs/one/events.jsonl": "{}", ".DS_Store": ""})
    (tmp_path / "loop").symlink_to(tmp_path)
    assert fingerprint(tmp_path) == before


def test_a_class_in_the_main_script_is_refused():
    with pytest.raises(ConfigError, match="defined in the main script or a notebook"):
        Environment.capture(["__main__:Task"], None, [])


def test_a_journal_is_transferred_in_blocks_of_limited_size(tmp_path, monkeypatch):
    monkeypatch.setattr(sweep_ray, "BLOCK_BYTES", 4)
    files = {"empty": "", "a/exact": "12345678", "b": "123456789"}
    for block in sweep_ray._read_blocks(write(tmp_path / "from", files)):
        assert sum(len(part) for _, part in block) < 8
        sweep_ray._write_block(block, tmp_path / "to")
    assert {name: (tmp_path / "to" / name).read_text() for name in files} == files


def test_a_node_without_the_project_gets_its_listed_files(tmp_path, monkeypatch):
    project = write(tmp_path / "project", task_projects.FILES)
    monkeypatch.chdir(project)
    config = RunConfig.from_file("run.toml")
    environment = Environment.capture([config.task["name"]], project, ["settings/slope.yaml"], runs=[config])
    project.rename(tmp_path / "elsewhere")
    assert environment.reproduce(tmp_path / "copy") == Path.cwd()
    assert {str(path): path.read_text() for path in Path().rglob("*.*")} == task_projects.SENT
