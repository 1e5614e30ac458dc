"""The ``fl`` command: loads subcommands from entry points, and turns errors into messages and exit statuses.

A subcommand is an entry point in the group ``fl.commands``: a Typer app (a command group) or a function (one command).
An installation without ``server`` or ``edge`` therefore has fewer commands, and no broken ones. The part of an entry
point's name before the dot is the command's name: ``site.edge`` and ``site.server`` both add commands to ``fl site``.
Those are the registered names; ``fl.commands._aliases`` has the ones that the help shows.
"""

from __future__ import annotations

import ast
import functools
import importlib.metadata
import importlib.util
import operator
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal

import click
import typer

from fl import console
from fl.commands._surface import Root, sources
from fl.commands.help import Command, Group
from fl.config._spelling import british
from fl.errors import FLError, InputError, StorageError
from fl.system import _command_line

# Disable Flower's telemetry and update check, in this process and in its children.
os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")
os.environ.setdefault("FLWR_DISABLE_UPDATE_CHECK", "1")

INTERRUPTED = 130


def build(
    entries: tuple[importlib.metadata.EntryPoint, ...] | None = None,
    load: Callable[[importlib.metadata.EntryPoint], Any] = operator.methodcaller("load"),
    markup: Literal["rich"] | None = "rich",
) -> typer.Typer:
    """Build the Typer app with all installed subcommands, or with those of the given entry points."""
    app = typer.Typer(
        name="fl",
        cls=Root,
        help="Federated learning across Kubernetes edge sites.",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=markup,
        context_settings={
            "help_option_names": ["-h", "--help"],
            "token_normalize_func": british,
            "max_content_width": 120,
        },
    )

    @app.callback()
    def options(
        verbose: Annotated[bool, typer.Option("--verbose", help="Show the traceback of an error.")] = False,
        version: Annotated[bool, typer.Option("--version", help="Show the installed versions and the device.")] = False,
    ) -> None:
        """Federated learning across Kubernetes edge sites."""

    groups: dict[str, typer.Typer] = {}
    for entry in _entries() if entries is None else entries:
        try:
            command: Any = load(entry)
        except ModuleNotFoundError as err:
            if err.name and err.name.split(".")[0] == entry.module.split(".")[0]:
                continue  # that package is not part of this install
            raise
        name = entry.name.partition(".")[0]
        if not isinstance(command, typer.Typer):
            app.command(name=name)(command)
        elif name in groups:
            groups[name].registered_commands += command.registered_commands
            groups[name].registered_groups += command.registered_groups
        else:
            groups[name] = _copy(command)
            app.add_typer(groups[name], name=name)
    _use_help_layout(app)
    return app


def _use_help_layout(app: typer.Typer) -> None:
    for command in app.registered_commands:
        command.cls = Command
    for group in app.registered_groups:
        group.cls = Group
        if group.typer_instance:
            _use_help_layout(group.typer_instance)


def _entries() -> tuple[importlib.metadata.EntryPoint, ...]:
    """Return fedfleet's own entry points; scanning all packages takes longer than some commands."""
    ours = importlib.metadata.distribution("fedfleet").entry_points.select(group="fl.commands")
    return tuple(sorted(ours, key=lambda entry: entry.name))


def _entries_for(arguments: list[str]) -> tuple[importlib.metadata.EntryPoint, ...]:
    """Return the entry points of the subcommand being called, or all of them for help and for an unknown name.

    Importing unused subcommands would take longer than some commands, and a long-running command such as
    ``fl site run`` would keep them in memory. During shell completion, the command line is in the environment, and its
    last word may be incomplete.
    """
    line = _completion_line()
    typed = [british(word) for word in arguments or line.split()[1:] if word != "--verbose"]
    word = next((word for word in typed if not word.startswith("-")), "")
    names = {entry: entry.name.partition(".")[0] for entry in _entries()}

    def of(words: list[str]) -> tuple[importlib.metadata.EntryPoint, ...]:
        return _with_command(tuple(entry for entry, name in names.items() if name == words[0]), words)

    if word not in names.values():
        return tuple(entry for entry, name in names.items() if line and name.startswith(word)) or tuple(names)
    found = list(sources([word] if line else typed))
    needed = {entry for words, _ in found for entry in of(words)}
    if not any(is_called for _, is_called in found):
        needed |= {*of([word] if line else [word, *typed[1:2]])}
    entries = tuple(entry for entry in names if entry in needed)
    is_mistyped = not line and typed[1:] and not typed[1].startswith("-") and not _has(entries, word, typed[1])
    return _entries_for([word]) if is_mistyped else entries


def _with_command(
    entries: tuple[importlib.metadata.EntryPoint, ...], words: list[str]
) -> tuple[importlib.metadata.EntryPoint, ...]:
    """Return the one of a group's entry points that has a command; all of them if none has."""
    if len(entries) > 1 and len(words) > 1:
        for entry in sorted(entries, key=lambda entry: entry.name.partition(".")[2] != words[1]):
            if _has((entry,), *words[:2]):
                return (entry,)
    return entries


def _has(entries: tuple[importlib.metadata.EntryPoint, ...], name: str, below: str) -> bool:
    """Return whether the entry points have a group with this command, or a command that takes it as an argument."""
    root = _command(entries)
    assert isinstance(root, click.Group)
    return below in getattr(root.commands.get(name), "commands", (below,))


def _completion_line() -> str:
    """Return the command line that a shell asks to complete, or an empty string."""
    return os.environ.get("COMP_WORDS") or os.environ.get("_TYPER_COMPLETE_ARGS") or ""


def _placeholder(entry: importlib.metadata.EntryPoint) -> Any:
    """Return a placeholder with a subcommand's help text, parsed from its source because imports take seconds."""
    package, *rest = entry.module.split(".")
    spec = importlib.util.find_spec(package)
    if spec is None or not spec.submodule_search_locations:
        raise ModuleNotFoundError(f"no package {package}", name=package)
    place = Path(spec.submodule_search_locations[0], *rest)
    source = place / "__init__.py" if place.is_dir() else place.with_suffix(".py")
    # Parsing the whole module instead of one statement would take a fifth of the time of ``fl --help``.
    begins = rf"(def {entry.attr}\(|{entry.attr} = )"
    statement = re.search(rf"(?ms)^{begins}.*?\n(?=[^\s)]|\Z)", source.read_text(encoding="utf-8"))
    for node in ast.parse(statement[0]).body if statement else ():
        if isinstance(node, ast.FunctionDef) and node.name == entry.attr:

            def outline() -> None: ...

            outline.__doc__ = ast.get_docstring(node)
            return outline
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == entry.attr:
            assert isinstance(node.value, ast.Call)
            texts = {word.arg: word.value for word in node.value.keywords}
            return typer.Typer(help=ast.literal_eval(texts["help"]) if "help" in texts else None)
    return entry.load()


@functools.lru_cache(maxsize=16)
def _command(entries: tuple[importlib.metadata.EntryPoint, ...], *, is_called: bool = True) -> click.Command:
    """Build the click command for these entry points; cached, because it takes 0.1 s."""
    if is_called:
        return typer.main.get_command(build(entries, markup=None))
    command = typer.main.get_command(build(entries, _placeholder, markup=None))
    assert isinstance(command, click.Group)
    command.commands = {name: _LazyCommand(name, it.help, it.hidden) for name, it in command.commands.items()}
    return command


class _LazyCommand(click.Group):
    """A subcommand with only its help text; its options and subcommands are imported on first access."""

    def __init__(self, name: str, text: str | None, hidden: bool) -> None:
        super().__init__(name, help=text, hidden=hidden)
        del self.params, self.commands

    def __getattr__(self, attribute: str) -> Any:
        if attribute not in ("params", "commands"):
            raise AttributeError(attribute)
        group = _command(_entries_for([self.name or ""]))
        assert isinstance(group, click.Group)
        whole = group.commands[self.name or ""]
        self.params, self.commands = whole.params, getattr(whole, "commands", {})
        return self.__dict__[attribute]


def _copy(group: typer.Typer) -> typer.Typer:
    """Copy a group, so that other packages' commands can be added without changing the original."""
    copied = typer.Typer(no_args_is_help=True)
    copied.info, copied.registered_callback = group.info, group.registered_callback
    copied.registered_commands, copied.registered_groups = [*group.registered_commands], [*group.registered_groups]
    return copied


def main(arguments: list[str] | None = None) -> None:
    """Run the command and exit with its status."""
    if arguments is None:
        arguments = sys.argv[1:]
    with _command_line.hidden():  # many commands import a task, which may parse the arguments as its own
        sys.exit(run(arguments))


def run(arguments: list[str]) -> int:
    """Run the command and return its exit status: 0, or that of the error (see ``fl.errors``)."""
    as_json = "--json" in arguments
    verbose = "--verbose" in arguments
    # Accept --verbose anywhere, because users append it to the command that just failed.
    words = [word for word in arguments if word != "--verbose"]
    arguments = ["--verbose"] * verbose + (["version", *words[1:]] if words[:1] == ["--version"] else words)
    try:
        is_called = bool(_completion_line()) or any(not argument.startswith("-") for argument in arguments)
        result = _command(_entries_for(arguments), is_called=is_called).main(
            arguments, prog_name="fl", standalone_mode=False
        )
        return result if isinstance(result, int) else 0
    except FLError as error:
        if verbose:
            console.err.print_exception()
        console.report_error(error, as_json=as_json)
        return error.exit_status
    except click.exceptions.NoArgsIsHelpError as error:
        console.out.print(error.format_message(), markup=False)
        return 2
    except click.ClickException as error:
        command = error.ctx.command_path if isinstance(error, click.UsageError) and error.ctx else "fl"
        console.report_error(_as_fl_error(error.format_message(), f"see {command} --help"), as_json=as_json)
        return 2
    except (KeyboardInterrupt, click.Abort):
        console.say("fl: interrupted")
        return INTERRUPTED
    except BrokenPipeError:  # the reader closed the pipe, e.g. `| head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except OSError as error:
        if error.errno is None:
            raise
        if verbose:
            console.err.print_exception()
        console.report_error(StorageError(f"{error.strerror}: {error.filename or ''}".rstrip(": ")), as_json=as_json)
        return StorageError.exit_status


def _as_fl_error(message: str, hint: str) -> FLError:
    """Convert a click usage error to an ``FLError``, with click's suggestion as the hint."""
    message, _, suggestion = message.partition("Did you mean ")
    if suggestion:
        hint = f"did you mean {suggestion.split('?')[0].strip()}?"
    message = message.rstrip(" .(")
    return InputError(message[:1].lower() + message[1:], hint=hint)


if __name__ == "__main__":
    main()
