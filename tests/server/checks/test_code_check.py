"""``fl run check`` and a submission name what the sites would lack."""

import os
import subprocess

import pytest

from fl.errors import ConfigError
from fl.projects import plugins
from fl.projects.section import CodeSection
from fl.system.processes import fork_server
from server.checks.project import report
from tests.support.task_projects import write
from tests.support.waiting import wait_until

TASK = """
from fl.tasks import Task
class T(Task):
    model = train_data = evaluation_data = lambda *_: None
"""
EMPTY = CodeSection()


def check(directory, source, others=None, code=EMPTY, **options):
    write(directory, {"t.py": source + TASK, **(others or {})})
    report.check({"name": "t:T"}, plugins.module_files("t:T", directory, code=code), directory, **options)


def test_one_check_names_every_missing_file_and_undeclared_library(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    source = f"""from pathlib import Path
for name in "ab":
    (Path(__file__).parent / "c" / f"{{name}}.yaml").read_text()
open({str(tmp_path / "d.txt")!r})
__import__("hid" + "den")
import jsonschema, nowhere
"""
    with pytest.raises(ConfigError) as caught:
        check(tmp_path, source, dict.fromkeys(("c/a.yaml", "c/b.yaml", "d.txt", "hidden.py"), ""))
    for part in ("c/a.yaml", "c/b.yaml", "d.txt, a path of", "t.py:5 imports hidden.py", "6 imports nowhere"):
        assert part in caught.value.message
    assert 'add "jsonschema" to code.requirements' in caught.value.hint


def test_without_the_table_the_faults_are_warnings_with_the_line_to_add(tmp_path, capsys):
    check(tmp_path, "import net", {"net.py": "import blocks, jsonschema", "blocks.py": ""}, None)
    modules, library = capsys.readouterr().err.splitlines()
    assert "not sent: blocks.py, net.py: add the line [code]" in modules
    assert 'add a [code] table with requirements = ["jsonschema"]' in library


@pytest.mark.parametrize(
    ("source", "message"),
    [("x = (", "net.py:1: SyntaxError"), ("\nraise SystemExit(2)", "net.py:2: SystemExit")],
)
def test_an_import_that_fails_is_located(tmp_path, source, message):
    with pytest.raises(ConfigError, match=message):
        check(tmp_path, "import net", {"net.py": source})


def test_a_library_that_only_the_sites_have_is_not_a_fault(tmp_path, capsys):
    check(tmp_path, "import only_there", code=CodeSection(requirements=("only-there",)))
    assert "not checked beyond t.py:1, because this computer lacks only_there" in capsys.readouterr().err


def test_optional_imports_and_the_dependencies_of_requirements_need_no_declaration(tmp_path, capsys):
    source = """import referencing, joblib, yaml
try:
    import wandb
except ImportError:
    pass
if TYPE_CHECKING:
    import pandas
if __name__ == "__main__":
    import script
"""
    check(tmp_path, source, {"script.py": "import fire"}, CodeSection(requirements=("jsonschema",)), may_import=False)
    assert capsys.readouterr().err == ""


def test_what_a_function_may_need_is_a_warning(tmp_path, capsys):
    files = {"net.py": "def f():\n    import pandas\n    open(HERE / 'c' / 'norm.json')", "c/norm.json": ""}
    files |= {"c/model.yaml": "_target_: nets.deep.Net", "nets/deep.py": ""}
    check(tmp_path, "import net", files, CodeSection(files=("c/model.yaml",)), may_import=False)
    printed = capsys.readouterr().err
    for part in ("net.py:2 imports pandas", "net.py:3 names c/norm.json", "c/model.yaml:1 names nets/deep.py"):
        assert part in printed


@pytest.mark.extended
def test_what_the_model_needs_is_found(tmp_path):
    source = """import fl, torch
def build():
    torch.ones(1).item()  # fails on the meta device
    open("pre" + ".pt")
    __import__(open("kind" + ".txt").read())
task = fl.Task.from_datasets(build, lambda site: None)
"""
    write(tmp_path, {"t.py": source, "pre.pt": "", "kind.txt": "deep", "deep.py": ""})
    with pytest.raises(ConfigError, match=r"reads pre.pt.*reads kind.txt.*t.py:5 imports deep.py") as caught:
        report.check({"name": "t:task"}, plugins.module_files("t:task", tmp_path, code=EMPTY), tmp_path)
    assert "run.initial_model" in caught.value.hint


@pytest.mark.extended
def test_files_that_are_sought_or_opened_by_native_code_are_named(tmp_path, capsys):
    source = """import fl, os, pathlib, safetensors.numpy
list(pathlib.Path("conf").glob("*"))
os.listdir("part")
os.path.exists("local" + ".ini")
task = fl.Task.from_datasets(lambda: safetensors.numpy.load_file("w" + ".safetensors"), lambda site: None)
"""
    write(tmp_path, dict.fromkeys(("conf/a", "part/a", "part/b", "local.ini", "w.safetensors"), "") | {"t.py": source})
    files = plugins.module_files("t:task", tmp_path, code=CodeSection(files=("part/a",)))
    with pytest.raises(ConfigError, match=r"t.py:5: FileNotFoundError.*w.safetensors"):
        report.check({"name": "t:task"}, files, tmp_path)
    warnings = [line.partition(",")[0] for line in capsys.readouterr().err.splitlines()]
    assert warnings == [f"warning: the task looks {what}" for what in ("in conf/", "for local.ini", "in part/")]


@pytest.fixture(scope="module")
def fork_socket(tmp_path_factory):
    """The socket of a fork server that has imported ``wave``. As for ``fl up``, it is in another session."""
    path = tmp_path_factory.mktemp("forks") / fork_server.SOCKET_NAME
    variables = os.environ | {fork_server.SOCKET_ENV_VAR: str(path)}
    command = fork_server.server(["wave", "fl.tasks.registry"])
    with subprocess.Popen(command, env=variables, start_new_session=True) as server:
        try:
            wait_until(path.exists, 30)
            yield path
        finally:
            server.kill()


NAMES_ITS_PROCESS = "import sys\nraise ValueError('a fork' if 'wave' in sys.modules else 'a new interpreter')"


def test_a_fork_refuses_the_same_and_remembers_nothing(tmp_path, fork_socket):
    source = "import sys\nassert 'wave' in sys.modules\nimport net\n"
    check(tmp_path, source, {"net.py": ""}, fork_socket=fork_socket)
    with pytest.raises(ConfigError, match=r"reads a.txt.*net.py:2: ZeroDivisionError"):
        check(tmp_path, source, {"net.py": "open('a' + '.txt')\n1 / 0", "a.txt": ""}, fork_socket=fork_socket)
    with pytest.raises(ConfigError, match="ended Python with status 3"):
        check(tmp_path, "import os\nos._exit(3)", fork_socket=fork_socket)


def test_a_fork_server_of_another_installation_is_not_used(tmp_path, fork_socket, monkeypatch):
    with pytest.raises(ConfigError, match="a fork"):
        check(tmp_path, NAMES_ITS_PROCESS, fork_socket=fork_socket)
    monkeypatch.setattr("sys.prefix", "/another/environment")
    with pytest.raises(ConfigError, match="a new interpreter"):
        check(tmp_path, NAMES_ITS_PROCESS, fork_socket=fork_socket)


def test_a_preloaded_library_does_not_hide_a_module_of_the_project(tmp_path, fork_socket):
    with pytest.raises(ConfigError, match="a new interpreter"):
        check(
            tmp_path, NAMES_ITS_PROCESS, {"wave/a.txt": ""}, CodeSection(files=("wave/a.txt",)), fork_socket=fork_socket
        )


def test_the_check_works_after_the_fork_server_has_ended(tmp_path):
    with pytest.raises(ConfigError, match="a new interpreter"):
        check(tmp_path, NAMES_ITS_PROCESS, fork_socket=tmp_path / "gone.sock")
