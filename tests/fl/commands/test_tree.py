"""The commands are consistent, and a command line loads only the one that it calls."""

import collections
import json
import os
import subprocess
import sys
from pathlib import Path

import click
import pytest

from fl import cli, simulate
from fl.commands import json_output, tree
from fl.commands.help import _EXAMPLES
from tests.support import pages

COMMANDS = pages.commands()
FL = str(Path(sys.executable).with_name("fl"))


def shown(command=COMMANDS[""], path=""):
    """Yield each command that the help lists and that can be run."""
    below = {name: it for name, it in getattr(command, "commands", {}).items() if not it.hidden}
    if not below or command.invoke_without_command:
        yield path.strip(), command
    for name, it in below.items():
        yield from shown(it, f"{path} {name}")


SHOWN = dict(shown())


def resolve(line, root=None):
    """Return the command that a line calls, and its arguments, with only the commands that the line loads."""
    words = line.split()
    command = root or tree.for_words(cli._command_words(words))
    context = click.Context(command, info_name="fl", **command.context_settings)
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        name, command, words = command.resolve_command(context, words)
        context = click.Context(command, context, name)
    return command, words


def test_the_help_has_at_most_12_top_level_entries():
    assert len({path.split()[0] for path in SHOWN}) <= 12


def test_only_the_internal_commands_are_hidden():
    assert {path for path, command in COMMANDS.items() if command.hidden} == set(tree.INTERNAL)


def test_no_option_is_hidden_or_has_a_second_name():
    options = [(path, it) for path, command in COMMANDS.items() for it in command.params]
    assert [(path, it.opts) for path, it in options if getattr(it, "hidden", False)] == []
    assert [(path, it.opts) for path, it in options if sum(name.startswith("--") for name in it.opts) > 1] == []


def test_each_command_is_whole_when_it_is_loaded_alone():
    for path, command in list(COMMANDS.items())[1:]:
        alone, _ = resolve(path)
        assert alone.get_help(click.Context(alone)) == command.get_help(click.Context(command)), path


@pytest.mark.parametrize(
    ("line", "loaded"), [("server up", "up"), ("site join TOKEN", "join"), ("run report", "report")]
)
def test_a_command_with_its_own_source_does_not_load_its_group(line, loaded):
    (group,) = tree.for_words(line.split()).commands.values()
    assert list(group.commands) == [loaded]


def test_an_options_name_always_takes_the_same_kind_of_value():
    kinds = collections.defaultdict(set)
    for command in SHOWN.values():
        for it in command.params:
            if isinstance(it, click.Option) and not it.hidden:
                is_number = it.type.name.startswith(("integer", "float"))
                kinds[max(it.opts, key=len)].add("flag" if it.is_flag else ("text", "number")[is_number])
    assert {name for name, found in kinds.items() if len(found) > 1} == set()


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("simulate", "did you mean 'sim'?"),
        ("serve", "did you mean 'model serve'?"),
        ("run reprot", "did you mean 'report'?"),
        ("run ls", "did you mean 'list'?"),
        ("server stauts", "did you mean 'status'?"),
        ("run puase", "did you mean 'pause'?"),
        ("run stop --puase", "hint: see fl run stop --help"),
        ("up --num-site 3", "did you mean '--num-sites'?"),
        ("up --num-supernodes 3", "did you mean '--num-sites'?"),
        ("run cancel", "did you mean 'stop'?"),
        ("sim run --dry-run first-steps --set dp.epsilon=1", "did you mean privacy?"),
        ("zebra", "hint: see fl --help"),
        ("run list --zebra", "hint: see fl run list --help"),
        ("up --num-sites x", "invalid value for '--num-sites': "),
        ("up --sites 3", "did you mean '--num-sites'?"),
        ("status", "did you mean 'server status'?"),
        ("server audit verfy", "did you mean 'verify'?"),
        ("server roster sign-fiel", "did you mean 'sign-file'?"),
    ],
)
def test_a_mistake_gets_a_useful_hint_or_none(line, said, capfd):
    assert cli.run(line.split()) == 2
    assert said in capfd.readouterr().err


@pytest.mark.parametrize("example", _EXAMPLES)
def test_an_example_parses_and_is_in_its_commands_help(example, capfd):
    command, rest = resolve(example.removeprefix("fl ").partition(" > ")[0])
    command.make_context("fl", list(rest))
    path = next(path for path in SHOWN if example.startswith(f"fl {path} "))
    assert cli.run([*path.split(), "--help"]) == 0
    assert example in capfd.readouterr().out


def test_no_help_has_markup_or_the_names_of_clicks_types(capfd):
    for path in SHOWN:
        command, _ = resolve(path, COMMANDS[""])
        text = command.get_help(click.Context(command, info_name=f"fl {path}"))
        assert not [word for word in ("[dim]", "[/]", "RANGE", "╭", "Sentinel") if word in text], path


def test_results_in_other_formats_are_also_json(tmp_path, capfd):
    def result(*words):
        assert cli.run([*map(str, words), "--json"]) == 0
        return json.loads(capfd.readouterr().out)

    assert [Path(path).name for path in result("fleet", "chart")["paths"]] == ["fl-server", "fl-site"]
    assert result("site", "policy", "template", "strict")["version"] == 3
    made = result("server", "roster", "init", "--roster", tmp_path / "roster", "--key", tmp_path / "key")
    assert made["key"] == result("server", "roster", "show", "--roster", tmp_path / "roster")["authority"]
    assert "serving" in result("model", "key", tmp_path / "release.key")


def test_json_names_the_file_that_got_the_result(tmp_path, capfd):
    home = ["--home", str(tmp_path / "centre")]
    assert cli.run(["server", "init", "--address", "fl.example.org:8443", "--roster-key-here", *home]) == 0
    assert cli.run(["server", "audit", "export", str(tmp_path / "audit.jsonl"), "--json", *home]) == 0
    assert json.loads(capfd.readouterr().out) == {"path": str(tmp_path / "audit.jsonl")}


def test_a_dry_run_checks_the_changed_scenario(capfd):
    assert (
        cli.run(["sim", "run", "first-steps", "--set", "run.rounds=2", "--num-sites", "4", "--dry-run", "--json"]) == 0
    )
    assert json.loads(capfd.readouterr().out).items() >= {"rounds": 2, "sites": 4}.items()


def test_a_dry_run_takes_the_options_of_the_run_and_writes_nothing(tmp_path, capfd):
    options = ["--rounds", "3", "--out", str(tmp_path / "run"), "--dry-run", "--json"]
    assert cli.run(["sim", "run", "first-steps", *options]) == 0
    assert json.loads(capfd.readouterr().out)["rounds"] == 3
    assert list(tmp_path.iterdir()) == []


def test_a_command_that_reads_a_journal_takes_a_local_runs_name(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FEDFLEET_HOME", raising=False)
    simulate({"task": {"name": "digits", "network": "mlp"}, "run": {"rounds": 1}}, ".fedfleet/runs/first", sites=2)
    assert cli.run(["run", "report", "first"]) == 0
    assert (tmp_path / ".fedfleet/runs/first/report.html").is_file()
    assert completed("fl run report fi", tmp_path) == {"first"}


def test_a_federation_that_is_starting_is_not_started_again(tmp_path, capfd):
    (tmp_path / "lock").write_text(str(os.getppid()))
    assert cli.run(["model", "list", "--home", str(tmp_path)]) == 4
    assert "still starting" in capfd.readouterr().err


def test_predictions_are_numbers_and_copied_columns_stay_text():
    rows = json_output.READERS["model predict"]("id,label,probability_no\n007,no,0.75\n")["rows"]
    assert rows == [{"id": "007", "label": "no", "probability_no": 0.75}]


def completed(line, directory):
    asked = {"_FL_COMPLETE": "complete_bash", "COMP_WORDS": line, "COMP_CWORD": str(len(line.split(" ")) - 1)}
    done = subprocess.run([FL], env=os.environ | asked, cwd=directory, capture_output=True, text=True, timeout=110)
    assert done.stderr == ""
    return set(done.stdout.split())


@pytest.mark.extended
def test_the_shell_completes_names_and_only_visible_commands(tmp_path):
    assert completed("fl s", tmp_path) == {"schema", "server", "sim", "site"}
    assert completed("fl run pa", tmp_path) == {"pause"}
    assert completed("fl sim run first", tmp_path) == {"first-steps"}
    assert completed("fl model show ", tmp_path) == completed("fl server site show ", tmp_path) == set()
    (tmp_path / "state/runs/20260101-digits").mkdir(parents=True)
    assert completed("fl run show --home state 2", tmp_path) == {"20260101-digits"}
    home = ["--home", str(tmp_path / "centre")]
    assert cli.run(["server", "init", "--address", "fl.example.org:8443", "--roster-key-here", *home]) == 0
    assert cli.run(["server", "site", "invite", "berlin", *home]) == 0
    assert completed("fl server site show --home centre b", tmp_path) == {"berlin"}
