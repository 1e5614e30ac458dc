"""Tasks whose modules have the names of fedfleet's packages."""

import pytest

from fl.errors import ConfigError
from fl.projects import plugins
from fl.runfile import RunConfig
from server import journals


@pytest.mark.parametrize(("file", "task"), [("edge.py", "edge:T"), ("edge/task.py", "edge.task:T"), ("fl.py", "fl:T")])
def test_a_task_that_no_site_can_import_is_refused(tmp_path, file, task):
    plugins.write_files({file: b""}, tmp_path)
    with pytest.raises(ConfigError, match="sites would import fedfleet's package") as caught:
        journals.validate_config(RunConfig.from_dict({"task": {"name": task}}), tmp_path)
    assert caught.value.hint.startswith("rename it")


@pytest.mark.parametrize("has_init", [False, True])
def test_a_task_in_a_server_directory_without_init_gets_a_warning(tmp_path, capsys, has_init):
    plugins.write_files({"server/task.py": b"", "run.toml": b'task.name = "server.task:T"'}, tmp_path)
    if has_init:
        (tmp_path / "server" / "__init__.py").touch()
    journals.read_run_file(tmp_path / "run.toml")
    assert ("rename the directory" in capsys.readouterr().err) != has_init
