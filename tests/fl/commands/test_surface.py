"""The visible commands are consistent, and each earlier name still reaches the same code."""

import collections
import json
import os
import pty
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

from fl import cli, simulate
from fl.commands import _aliases, _json_output
from fl.commands.help import _EXAMPLES, documented_names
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
    """Return the command that a line calls, and its arguments, with only the entry points that the line loads."""
    words = line.split()
    command = root or cli._command(cli._entries_for(words))
    context = click.Context(command, info_name="fl", **command.context_settings)
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        name, command, words = command.resolve_command(context, words)
        context = click.Context(command, context, name)
    return command, words


def test_the_help_has_at_most_12_top_level_entries():
    assert len({path.split()[0] for path in SHOWN}) <= 12


def test_every_hidden_command_is_in_the_table():
    def is_hidden(path):
        return any(COMMANDS[" ".join(path.split()[:end])].hidden for end in range(1, path.count(" ") + 2))

    hidden = {path for path, it in COMMANDS.items() if is_hidden(path) and not getattr(it, "commands", None)}
    assert hidden == {*_aliases.COMMANDS, *_aliases.INTERNAL}


@pytest.mark.parametrize(
    "earlier", sorted(_aliases.COMMANDS.keys() - {"example copy", "example list", "sim check", "version"})
)
def test_an_earlier_name_and_its_successor_call_the_same_function(earlier):
    (old, _), (new, _) = resolve(earlier), resolve(_aliases.COMMANDS[earlier])
    assert (old.hidden, new.hidden) == (True, False)
    assert (old.help, [it.opts for it in old.params]) == (new.help, [it.opts for it in new.params])


def test_every_renamed_option_exists():
    for (earlier, visible), paths in _aliases.OPTIONS.items():
        for path in paths:
            (option,) = [it for it in COMMANDS[path].params if earlier in it.opts]
            assert documented_names(option)[-1] == visible


def test_an_options_name_always_takes_the_same_kind_of_value():
    kinds = collections.defaultdict(set)
    for command in SHOWN.values():
        for it in command.params:
            if isinstance(it, click.Option) and not it.hidden:
                is_number = it.type.name.startswith(("integer", "float"))
                kinds[max(documented_names(it), key=len)].add("flag" if it.is_flag else ("text", "number")[is_number])
    assert {name for name, found in kinds.items() if len(found) > 1} == set()


def call_of(line, monkeypatch):
    """Return the name and help of the command that a line would call, and its values."""
    calls = []

    def record(context, callback, /, **values):
        if context.invoked_subcommand is None:
            calls.append((context.command.name, context.command.help, values))

    monkeypatch.setattr(click.Context, "invoke", record)
    assert cli.run(line.split()) == 0
    (call,) = calls
    return call


@pytest.mark.parametrize(("form", "registered"), _aliases.FORMS.items())
def test_a_form_makes_the_same_call_as_its_subcommand(form, registered, monkeypatch):
    arguments = []
    options = []
    for parameter in COMMANDS[registered].params:
        if isinstance(parameter, click.Argument):
            arguments.append(parameter.name)
        elif parameter.required:
            options += [parameter.opts[0], "text"]
    path, _, option = form.partition(" --")
    flag, _, value = option.partition(" ")
    reordered = [arguments[-1], *arguments[:-1]] if value else arguments
    earlier = " ".join([path, f"--{flag}", *reordered, *options])
    visible = " ".join([_aliases.COMMANDS.get(registered, registered), *arguments, *options])
    call = call_of(earlier, monkeypatch)
    assert call == call_of(visible, monkeypatch)
    assert call[0] == registered.split()[-1]


@pytest.mark.parametrize(
    ("earlier", "visible"),
    [
        ("server audit", "server audit list"),
        ("server audit --user export", "server audit list --user export"),
        ("server notify", "server notify list"),
        ("server roster signed.roster", "server roster install signed.roster"),
    ],
)
def test_a_group_that_was_a_command_takes_its_earlier_arguments(earlier, visible, monkeypatch):
    assert call_of(earlier, monkeypatch) == call_of(visible, monkeypatch)


def test_only_dry_run_selects_another_action_in_the_help_and_the_completion():
    in_help = set()
    in_completion = set()
    for spelling in (*_aliases.FORMS, *_aliases.ACTION_OPTIONS):
        path, _, option = spelling.partition(" --")
        flag = f"--{option.split()[0]}"
        command = COMMANDS[path]
        context = click.Context(command, info_name=f"fl {path}")
        if re.search(rf"{flag}(?![\w-])", command.get_help(context)):
            in_help.add(spelling)
        if flag in [item.value for item in command.shell_complete(context, "--")]:
            in_completion.add(spelling)
    assert in_help == in_completion == {"sim run --dry-run"}
    assert set(_aliases.ACTION_OPTIONS.values()) <= SHOWN.keys()


@pytest.mark.parametrize(
    ("line", "note"),
    [
        ("fleet apply fleet.yaml --pause", "note: fl fleet apply --pause is now fl fleet pause"),
        ("server notify --try", "note: --try is now fl server notify test"),
        ("fleet pause fleet.yaml", ""),
        ("sim run first-steps --dry-run", ""),
    ],
)
def test_a_hidden_option_names_its_subcommand_on_a_terminal(line, note, monkeypatch, capsys):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    call_of(line, monkeypatch)
    assert click.unstyle(capsys.readouterr().err).strip() == note


def test_no_form_hides_an_option_of_its_command():
    for command in COMMANDS.values():
        assert command._forms.keys().isdisjoint(name for it in command.params if it.expose_value for name in it.opts)


@pytest.mark.parametrize(
    ("line", "name", "arguments"),
    [
        ("run tag 12 --note better", "note", ["12", "--", "better"]),
        ("run tag --note better 12 --json", "note", ["12", "--json", "--", "better"]),
        ("run tag 12 --note=-x", "note", ["12", "--", "-x"]),
        ("run tag 12 --note", "note", ["12"]),
        ("run tag 12 -- --note", "tag", ["12", "--", "--note"]),
        ("pipeline suspend p --reason --undo", "suspend", ["p", "--reason", "--undo"]),
        ("sim run --centralized digits", "train", ["digits"]),
        ("site log --report --since 7d", "report", ["--since", "7d"]),
    ],
)
def test_an_option_selects_a_form_wherever_it_stands(line, name, arguments):
    command, rest = resolve(line)
    assert (command.name, rest) == (name, arguments)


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
        ("up --sites x", "invalid value for '--sites': "),
        ("server audit --export --verify", "--export and --verify exclude each other"),
    ],
)
def test_a_mistake_gets_a_useful_hint_or_none(line, said, capfd):
    assert cli.run(line.split()) == 2
    assert said in capfd.readouterr().err


@pytest.mark.extended
def test_an_earlier_name_adds_a_note_only_on_a_terminal():
    earlier, visible = (
        subprocess.run([FL, *words], capture_output=True, timeout=110)
        for words in (["chart", "path"], ["fleet", "chart"])
    )
    assert (earlier.returncode, earlier.stdout, earlier.stderr) == (0, visible.stdout, b"")
    reader, terminal = pty.openpty()
    try:
        done = subprocess.run([FL, "chart", "path"], stdout=subprocess.PIPE, stderr=terminal, timeout=110)
        assert b"fl chart path is now fl fleet chart" in os.read(reader, 1000)
    finally:
        os.close(reader)
        os.close(terminal)
    assert done.stdout == visible.stdout


def test_the_version_option_is_the_version_command(capfd):
    printed = [(cli.run([word, "--json"]), json.loads(capfd.readouterr().out)) for word in ("--version", "version")]
    assert printed[0] == printed[1]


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
    made = result("server", "roster", "--init", "--roster", tmp_path / "roster", "--key", tmp_path / "key")
    assert made["key"] == result("server", "roster", "--list", "--roster", tmp_path / "roster")["authority"]
    assert "serving" in result("model", "key", tmp_path / "release.key")


def test_json_names_the_file_that_got_the_result(tmp_path, capfd):
    home = ["--home", str(tmp_path / "centre")]
    assert cli.run(["server", "init", "--address", "fl.example.org:8443", "--roster-key-here", *home]) == 0
    assert cli.run(["server", "audit", "--export", str(tmp_path / "audit.jsonl"), "--json", *home]) == 0
    assert json.loads(capfd.readouterr().out) == {"path": str(tmp_path / "audit.jsonl")}
    (policy := tmp_path / "policy.toml").write_text("[apps]\nallow = []\n")
    assert cli.run(["site", "policy", "upgrade", str(policy), "--json", *home]) == 0
    upgraded = json.loads(capfd.readouterr().out)
    assert (upgraded["version"], upgraded["path"], upgraded["text"]) == (2, str(policy), policy.read_text())
    assert upgraded["changes"]


def test_a_dry_run_checks_the_changed_scenario(capfd):
    assert (
        cli.run(["sim", "run", "first-steps", "--set", "run.rounds=2", "--num-sites", "4", "--dry-run", "--json"]) == 0
    )
    assert json.loads(capfd.readouterr().out).items() >= {"rounds": 2, "sites": 4}.items()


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
    rows = _json_output.READERS["model predict"]("id,label,probability_no\n007,no,0.75\n")["rows"]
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


@pytest.mark.parametrize(("typed", "meant"), [("server audit verfy", "verify"), ("server notify tests", "test")])
def test_a_mistyped_subcommand_is_not_passed_to_the_default_one(typed, meant, capsys):
    assert cli.run(typed.split()) == 2
    assert f"did you mean '{meant}'?" in capsys.readouterr().err
