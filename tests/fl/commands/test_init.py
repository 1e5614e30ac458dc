"""``fl init``: every template runs by the commands that it prints, and every example can be copied."""

import errno
import json
import os
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import jsonschema
import pytest

from fl import cli
from fl.commands import schema
from fl.flower import app_settings
from fl.runfile import RunConfig
from fl.system.installation import resources
from fl.tasks.script.supplied import fedfleet_script
from tests.support.pretrained import pretrained

TEMPLATES = ["tabular", "images", "text", "time-series", "segmentation", "script", "study", "flower-app"]


@pytest.fixture(autouse=True)
def in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())


def as_json(capsys, *words):
    assert cli.run([*words, "--json"]) == 0, capsys.readouterr()
    return json.loads(capsys.readouterr().out)


def contents(directory):
    files = (path for path in Path(directory).rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    return {path.relative_to(directory): path.read_bytes() for path in files}


def follow(template, capsys, *options):
    """Write a project, and run the printed commands with more options. Return the last one's result."""
    assert cli.run(["init", template, "my project"]) == 0
    (cd, directory), (fl, *words) = map(shlex.split, capsys.readouterr().out.partition("Next steps:\n")[2].splitlines())
    assert (cd, fl) == ("cd", "fl")
    os.chdir(directory)
    return as_json(capsys, *words, *options)


@pytest.mark.parametrize(
    ("template", "options"),
    [
        ("tabular", "--set run.rounds=2"),
        ("images", "--set run.rounds=1 --mode sequential"),
        pytest.param("text", "--set run.rounds=1", marks=[pytest.mark.download, pytest.mark.extended]),
        ("time-series", "--set run.rounds=1"),
        ("study", ""),
        ("flower-app", "--set rounds=1 --workers 1"),
    ],
)
def test_a_template_runs_by_its_printed_commands(template, options, capsys):
    if template == "text":
        pretrained("sentence-transformers/all-MiniLM-L6-v2")
    assert follow(template, capsys, *options.split())["status"] == "completed"


@pytest.mark.extended
def test_the_segmentation_template_learns(capsys):
    assert follow("segmentation", capsys, "--set", "run.rounds=3", "--mode", "sequential")["figures"]["dice"] > 0.8


def test_a_script_gets_the_module_and_a_run_file_and_keeps_its_own_files(capsys):
    Path("mine").mkdir()
    Path("mine/train-2.py").write_text("import fedfleet_script\n")
    module = Path("mine/fedfleet_script.py")
    assert as_json(capsys, "init", "mine/train-2.py")["files"] == [str(module), "mine/run.toml"]
    assert RunConfig.from_file(Path("mine/run.toml")).task["name"] == "train-2:__main__"
    expected = contents("mine") | {Path("run.toml"): b"# edited"}
    assert expected[Path(module.name)] == Path(fedfleet_script.__file__).read_bytes()
    module.write_text("# of an earlier release")
    Path("mine/run.toml").write_text("# edited")
    assert as_json(capsys, "init", "mine/train-2.py")["files"] == [str(module)]
    assert contents("mine") == expected


@pytest.mark.parametrize(
    ("words", "cause"), [(["lost.py"], "no such file"), (["a b.py"], "only letters"), (["a b.py", "to"], "leave DIR")]
)
def test_a_script_that_cannot_be_a_task_gets_no_files(words, cause, capsys):
    Path("a b.py").touch()
    assert cli.run(["init", *words]) == 2
    assert cause in capsys.readouterr().err
    assert os.listdir() == ["a b.py"]


@pytest.mark.parametrize("template", TEMPLATES)
def test_a_project_describes_its_own_directory_and_matches_its_schema(template, capsys):
    result = as_json(capsys, "init", template)
    project = Path(result["directory"])
    assert (project, result["next_steps"][0]) == (Path(template), f"cd {template}")
    readme = (project / "README.md").read_text()
    assert result["needs"] in readme
    assert f"```\n{result['next_steps'][1]}\n```" in readme
    assert [it for it in re.findall(r"`([\w/]+(?:\.py|\.toml|\.csv|/))`", readme) if not (project / it).exists()] == []
    assert (resources.HERE.parent / "docs" / re.search(r"see `(\S+\.md)`", readme)[1]).is_file()
    assert [path for path, data in contents(project).items() if b"examples/" in data or b"../" in data] == []
    if template != "flower-app":  # its only configuration file is Flower's
        text = (project / "run.toml").read_text()
        schema = json.loads((project / re.match(r"#:schema (\S+)\n", text)[1]).read_text())
        jsonschema.validate(tomllib.loads(text), schema)
        assert schema == as_json(capsys, "schema", "run")
        tables = tomllib.loads(text)
        assert "version" not in tables
    else:
        assert app_settings.keep_loaded(tomllib.loads((project / "pyproject.toml").read_text()))


def test_the_list_has_the_templates_and_then_every_example(capsys):
    rows = as_json(capsys, "init")
    assert [(row["name"], row["kind"]) for row in rows[:8]] == [(name, "template") for name in TEMPLATES]
    examples = {row["name"].removeprefix("examples/"): f"# {row['description']}" for row in rows[8:]}
    readmes = resources.folder("examples").glob("*/README.md")
    assert examples == {file.parent.name: file.read_text().partition("\n")[0] for file in readmes}
    assert cli.run(["init"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]] == [row["name"] for row in rows]


@pytest.mark.parametrize("name", ["digits", "flower_app", "examples/digits", "examples/tabular", "examples/study/"])
def test_an_example_is_copied_unchanged(name, capsys):
    example = Path(name).name
    assert cli.run(["init", name]) == 0
    assert capsys.readouterr().out == f"examples/{example}\n"
    assert contents(f"examples/{example}") == contents(resources.folder("examples") / example)
    assert cli.run(["init", name]) == 2
    assert f"fl init examples/{example} DIR" in capsys.readouterr().err
    assert as_json(capsys, "init", name, "other") == {"directory": "other"}


def test_an_underscore_may_replace_the_hyphen_and_a_misspelt_name_gets_a_suggestion(capsys):
    assert as_json(capsys, "init", "time_series")["directory"] == "time-series"
    assert cli.run(["init", "tabulr"]) == 2
    assert "did you mean tabular?" in capsys.readouterr().err


def test_an_empty_working_directory_is_filled_and_not_replaced(capsys, tmp_path):
    inode = tmp_path.stat().st_ino
    assert as_json(capsys, "init", "tabular", ".")["next_steps"] == ["fl sim run run.toml"]
    assert tmp_path.stat().st_ino == inode
    assert sorted(os.listdir()) == [
        ".gitignore",
        "README.md",
        "held_out.csv",
        "run.schema.json",
        "run.toml",
        "tumours.csv",
    ]


@pytest.mark.parametrize("target", [".", "notes"])
def test_a_directory_with_files_or_a_file_is_refused(target, capsys):
    Path("notes").write_text("mine")
    assert cli.run(["init", "tabular", target]) == 2
    assert "already exists" in capsys.readouterr().err
    assert contents(".") == {Path("notes"): b"mine"}


@pytest.mark.parametrize("target", [".", "new"])
@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), KeyboardInterrupt()])
def test_a_failure_leaves_nothing(target, error, monkeypatch):
    def fail(kind):
        raise error

    monkeypatch.setattr(schema, "schema_of", fail)
    assert cli.run(["init", "time-series", target]) != 0
    assert os.listdir() == []


def test_a_missing_extra_is_named(capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "PIL", None)
    assert cli.run(["init", "images"]) != 0
    assert "pillow" in capsys.readouterr().err
    assert os.listdir() == []


@pytest.mark.parametrize(
    ("line", "names"), [("fl init t", "tabular text time-series"), ("fl schema po", "policy pods")]
)
def test_the_shell_completes_names(line, names):
    asked = {"_FL_COMPLETE": "complete_bash", "COMP_WORDS": line, "COMP_CWORD": "2"}
    done = subprocess.run([sys.executable, "-m", "fl.cli"], env=os.environ | asked, capture_output=True, text=True)
    assert done.stdout.split() == names.split()
