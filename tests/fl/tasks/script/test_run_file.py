"""How a run file names a script, what is sent with it, and what it refuses."""

import hashlib
import json

import pytest

from fl import cli
from fl.errors import ConfigError
from fl.projects import manifest, plugins, uploads
from fl.runfile import RunConfig
from tests.support.errors import raises_error
from tests.support.script_projects import SCRIPT, bundled
from tests.support.task_projects import write


def config_of(tables=None, **task):
    return RunConfig.from_dict({"task": {"name": "train.py", **task}, **(tables or {})})


def files_of(directory, config):
    return plugins.module_files(config.task["name"], directory, code=config.code)


@pytest.mark.parametrize("arguments", ["--lr 0.1 \\\n --note 'a b'", ["--lr", 0.1, "--note", "a b"]])
def test_arguments_are_a_list_or_a_quoted_string_and_survive_storage(arguments):
    config = config_of(name="./tools/run-glue.py", arguments=arguments)
    assert config.task == {"name": "tools.run-glue:__main__", "arguments": ["--lr", "0.1", "--note", "a b"]}
    assert RunConfig.from_dict(json.loads(json.dumps(config.to_dict()))) == config


@pytest.mark.parametrize(
    ("task", "words"),
    [
        ({"name": "../train.py"}, "below the run file"),
        ({"name": "/srv/train.py"}, "below the run file"),
        ({"name": "v1.2/train.py"}, "below the run file"),
        ({"arguments": "--note 'open"}, "no closing quotation"),
        ({"arguments": "--data {date}"}, "did you mean data"),
        ({"args": "--fast"}, "unknown key"),
        ({"environment": "/opt/py310/bin/python"}, "name of an environment"),
        ({"variables": {"PYTHONPATH": "/x"}}, "cannot set"),
        ({"arguments": ["a\0b"]}, "NUL"),
    ],
)
def test_an_invalid_command_is_refused(task, words):
    with pytest.raises(ConfigError) as caught:
        config_of(**task)
    assert words in caught.value.message_with_hint


@pytest.mark.parametrize(
    "tables",
    [
        {"privacy": {"epsilon": 3.0}},
        {"privacy": {"epsilon": 3.0, "protects": "patient"}},
        {"privacy": {"epsilon": 3.0, "protects": "site", "mode": "local"}},  # without an initial model
        {"personalisation": {"method": "fedbn"}},
        {"strategy": {"name": "scaffold"}},
        {
            "strategy": {"name": "fedprox"},
            "privacy": {"epsilon": 3.0, "protects": "site", "mode": "local"},
            "run": {"initial_model": "initial.safetensors"},
        },
        {"round": {"work": "equal_time"}},
        {"training": {"class_weights": "balanced"}},
        {"holdout": {"folds": 5, "fold": 1}},
        {"data": {"scale": "all"}},
        {"evaluation": {"centre_every": 1}},
    ],
    ids=str,
)
def test_what_a_script_cannot_follow_is_refused_before_the_run(tables):
    with raises_error(ConfigError, "conflict"):
        config_of(tables)


def test_a_private_task_cannot_have_a_work_directory():
    with raises_error(ConfigError, "conflict", key="code.work_directory"):
        RunConfig.from_dict({"task": {"name": "a:B"}, "code": {"work_directory": True}, "privacy": {"epsilon": 3.0}})


def test_a_script_is_sent_with_the_modules_beside_it_and_without_the_supplied_one(tmp_path):
    source = "import helpers\nif __name__ == '__main__':\n    import shared.net\n"
    sent = {"tools/run-a.py": source, "tools/helpers.py": SCRIPT, "shared/net.py": ""}
    write(tmp_path, sent | {"helpers.py": "", "tools/fedfleet_script.py": ""})
    config = config_of({"code": {"files": ["tools/*.py"]}}, name="tools/run-a.py")
    files = files_of(tmp_path, config)
    assert files.keys() == {*sent, manifest.FILE}
    uploads.check(config.task["name"], files)


def test_a_script_without_the_loop_is_refused_before_it_trains_alone_at_each_site(tmp_path):
    write(tmp_path, {"train.py": "for epoch in range(90):\n    pass\n"})
    with pytest.raises(ConfigError, match="never imports fedfleet_script"):
        files_of(tmp_path, config_of())


@pytest.mark.guarantee
def test_every_part_of_the_command_changes_the_bundles_digest(tmp_path):
    variants = [
        {},
        {"arguments": "--data {data} --noise 1"},
        {"variables": {"MODE": "a"}},
        {"environment": "py310"},
        {"torchrun": True},
        {"code": {"work_directory": True}},
    ]
    digests = [hashlib.sha256(bundled(tmp_path, **variant)[1]).hexdigest() for variant in [*variants, {}]]
    assert len(set(digests)) == len(variants)
    assert digests[0] == digests[-1]


def test_a_project_without_the_new_features_keeps_the_manifest_of_format_1():
    stored = {"format": 1, "files": ["a.py"], "requirements": [], "uses_src": False, "task_in_src": False}
    content = json.dumps(stored, indent=2).encode() + b"\n"
    assert manifest.Manifest(files=("a.py",)).encode() == content
    assert manifest.of_files({manifest.FILE: content}) == manifest.Manifest(files=("a.py",))


def test_the_check_names_settings_that_the_script_ignores_or_gets_by_default(tmp_path, capsys):
    run = 'task = { name = "train.py", arguments = "--config=net.yaml" }\ntraining = { batch_size = 8, epochs = 2 }'
    source = SCRIPT + 'rate = setting("learning_rate", alone=0.001)\nraise SystemExit("the check ran the script")\n'
    write(tmp_path, {"train.py": source, "run.toml": run, "net.yaml": ""})
    assert cli.run(["run", "check", str(tmp_path / "run.toml")]) == 0
    warnings = [line for line in capsys.readouterr().err.splitlines() if "warning" in line]
    expected = ["names net.yaml, which is not sent", "batch_size has no effect", "reads training.learning_rate"]
    assert len(warnings) == len(expected)
    assert all(words in warning for words, warning in zip(expected, warnings, strict=True))
