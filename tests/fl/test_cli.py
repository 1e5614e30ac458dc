from __future__ import annotations

import importlib.metadata
import json
import os
import subprocess
import sys
import types
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import typer

from fl import cli, errors
from fl.commands import tree


def test_every_error_class_has_a_status_and_a_line_of_its_tree() -> None:
    tree = errors.__doc__ or ""
    classes = [cls for cls in vars(errors).values() if isinstance(cls, type) and issubclass(cls, errors.FLError)]
    assert len(classes) > 8
    for cls in classes:
        assert cls.__name__ in tree, f"{cls.__name__} is not in the tree of fl/errors.py"
        line = next(line for line in tree.splitlines() if f" {cls.__name__} " in f" {line} ")
        if any(digit in line for digit in "12345"):
            assert str(cls.exit_status) in line


@pytest.mark.parametrize(
    ("arguments", "status", "words"),
    [
        (["--version"], 0, "fedfleet"),
        (["--help"], 0, "Federated learning"),
        ([], 2, "Getting started:"),
        (["nonsense"], 2, "fl: error: no such command 'nonsense'"),
        (["run", "strat"], 2, "fl: hint: did you mean 'start'?"),
        (["--version", "--jsno"], 2, "did you mean '--json'?"),
        (["run", "report", "/nonexistent"], 2, "is not a journal"),
    ],
)
def test_commands_end_with_the_status_of_their_outcome(
    arguments: list[str], status: int, words: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert cli.run(arguments) == status
    captured = capfd.readouterr()
    said = " ".join((captured.out + captured.err).split())
    assert words in said
    assert "Traceback" not in said


def test_an_error_is_one_json_document_where_json_was_asked_for(capfd: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["run", "report", "/nonexistent", "--json"]) == 2
    facts = json.loads(capfd.readouterr().out)
    assert facts["class"] == "JournalError"
    assert facts["exit_status"] == 2
    assert facts["hint"]


def test_verbose_adds_the_traceback_in_any_position(capfd: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["run", "report", "/nonexistent", "--verbose"]) == 2
    assert "Traceback" in capfd.readouterr().err


def test_version_names_flower_torch_and_cuda(capfd: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["--version", "--json"]) == 0
    facts = json.loads(capfd.readouterr().out)
    assert {"fedfleet", "revision", "python", "flwr", "torch", "cuda", "device"} == facts.keys()
    assert facts["flwr"] == importlib.metadata.version("flwr")
    from fl.tasks.runtime.hardware import torch_build

    assert (facts["cuda"], facts["device"]) == (torch_build().cuda, torch_build().device)


@pytest.fixture
def use(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Replace the commands with the given functions, or sources."""
    module = types.ModuleType("here")
    monkeypatch.setitem(sys.modules, "here", module)

    def replace(**commands: object) -> None:
        vars(module).update(commands)
        sources = {name: it if isinstance(it, str) else f"here:{name}" for name, it in commands.items()}
        monkeypatch.setattr(tree, "SOURCES", sources)
        tree._assemble.cache_clear()

    yield replace
    tree._assemble.cache_clear()


def test_a_package_that_is_absent_has_no_commands_and_breaks_none(
    use: Callable[..., None], capfd: pytest.CaptureFixture[str]
) -> None:
    use(**{"site": "absent.commands:app", "site key": lambda: typer.echo("here"), "up": "absent.up:up"})
    assert cli.run(["site", "key"]) == 0
    assert "here" in capfd.readouterr().out
    assert cli.run(["site", "run"]) == cli.run(["up"]) == 2
    assert cli.run(["--help"]) == 0


def test_a_broken_package_is_reported(
    use: Callable[..., None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "broken.py").write_text("import absent\n")
    monkeypatch.syspath_prepend(tmp_path)
    use(up="broken:up")
    with pytest.raises(ModuleNotFoundError):
        cli.run(["up"])


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (errors.FLError("no"), 1),
        (errors.ConfigError("no"), 2),
        (errors.TooFewSitesError("no"), 3),
        (errors.SitesError("no"), 3),
        (errors.UnreachableError("no"), 4),
        (KeyboardInterrupt(), 130),
        (OSError(28, "No space left on device", "/data/x"), 1),
    ],
)
def test_each_outcome_has_its_status(use: Callable[..., None], error: BaseException, status: int) -> None:
    def fail() -> None:
        raise error

    use(fail=fail)
    assert cli.run(["fail"]) == status


def test_a_bug_shows_its_traceback(use: Callable[..., None]) -> None:
    def bug() -> None:
        raise ZeroDivisionError

    use(bug=bug)
    with pytest.raises(ZeroDivisionError):
        cli.run(["bug"])


LISTING = """
import sys
from fl.cli import run
status = run(["run", "list", "--home", "nowhere"])
sys.exit(status or " ".join({"fastapi", "flwr", "sqlalchemy", "torch"} & sys.modules.keys()) or 0)
"""


def test_listing_runs_imports_no_slow_package(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", LISTING], cwd=tmp_path, capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stderr


PRINTING = """
import sys
from fl.cli import run
for words in ("--version", "run tasks", "init", "sim list", "run list", "server status", "site status", "site log",
              "site dataset list", "site study list", "site state list", "site personal list", "site model status"):
    run(words.split())
    if found := {"flwr", "torch"} & sys.modules.keys():
        sys.exit(f"fl {words} imports {found}")
"""


@pytest.mark.extended
def test_commands_that_only_print_import_neither_torch_nor_flower(tmp_path: Path) -> None:
    (tmp_path / ".fedfleet/site").mkdir(parents=True)
    (tmp_path / ".fedfleet/site/site.toml").write_text('id = "lyon"\ngateways = ["gateway.invalid:443"]\n')
    done = subprocess.run([sys.executable, "-c", PRINTING], cwd=tmp_path, capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stderr
    assert "lyon" in done.stdout


HELP = """
import sys
from fl.cli import run
status = run(["--help"])
sys.exit(status or " ".join(name for name in sys.modules if name.split(".")[0] in ("server", "edge", "numpy")) or 0)
"""


def test_the_help_of_fl_imports_no_command_and_matches_their_summaries(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", HELP], cwd=tmp_path, capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stderr
    assert "fleet" in done.stdout
    whole, outlined = tree.build(), tree.for_words([])
    said = {name: command.get_short_help_str(500) for name, command in whole.commands.items()}
    assert said == {name: command.get_short_help_str(500) for name, command in outlined.commands.items()}


SERVER_WITHOUT_TORCH = """
import sys
from pathlib import Path
sys.modules["torch"] = None
import fl.cli, fl.flower.server_app, fl.report, server.commands.run, server.commands.federation, edge.commands
from fl.runfile import RunConfig
RunConfig.from_dict({"task": {"name": "digits"}})
fl.commands.tree.build()
sys.exit(fl.cli.run(["run", "tasks"]))
"""


@pytest.mark.extended
def test_a_server_without_torch_has_all_its_commands() -> None:
    done = subprocess.run([sys.executable, "-c", SERVER_WITHOUT_TORCH], capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stderr


@pytest.mark.extended
@pytest.mark.parametrize(
    ("words", "offered"),
    [
        ("fl ru", {"run"}),
        ("fl run ", {"start", "resume", "list", "show", "log", "stop"}),
        ("fl run start --de", {"--detach"}),
    ],
)
def test_the_shell_completes_commands_and_options(words: str, offered: set[str]) -> None:
    asked = {"_FL_COMPLETE": "complete_bash", "COMP_WORDS": words, "COMP_CWORD": str(len(words.split(" ")) - 1)}
    fl = str(Path(sys.executable).with_name("fl"))
    done = subprocess.run([fl], env={**os.environ, **asked}, capture_output=True, text=True, timeout=110)
    assert offered <= set(done.stdout.split()), done.stderr
