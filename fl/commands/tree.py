"""The tree of ``fl``'s commands, and the parts of it that a command line needs.

A command is imported only when it is called, because importing all of them takes longer than some commands, and a
long-running one such as ``fl site run`` would keep them in memory. An install without ``server`` or ``edge`` has fewer
commands, and no broken ones.
"""

from __future__ import annotations

import ast
import functools
import importlib
import importlib.util
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import click
import typer

from fl.commands import json_output
from fl.commands.help import Command, Group
from fl.config.spelling import british

SOURCES: Mapping[str, str] = {
    "demo": "server.commands.demo:demo",
    "init": "fl.commands.init:init",
    "up": "server.commands.federation:up",
    "schema": "fl.commands.schema:schema",
    "sim": "simulations.commands:app",
    "sim train": "fl.commands.task:train",
    "data": "server.commands.data:app",
    "data inspect": "fl.commands.task:inspect_data",
    "run": "server.commands.run:app",
    "run tasks": "fl.commands.task:list_tasks",
    "run sign": "fl.commands.task:sign",
    "run privacy": "fl.commands.privacy:plan",
    "run audit-privacy": "fl.commands.privacy:audit",
    "run budget": "fl.commands.privacy:budget",
    "run report": "fl.commands.report:report",
    "run verify": "fl.commands.secagg:verify",
    "model": "server.commands.model:app",
    "pipeline": "server.commands.pipeline:app",
    "site": "edge.commands:app",
    "site join": "edge.commands.join_command:join",
    "site key": "fl.commands.secagg:key",
    "site enrol": "edge.commands.cluster_commands:enrol",
    "site check-cluster": "edge.commands.cluster_commands:check_cluster",
    "server": "server.commands.centre.server:app",
    "server up": "server.commands.centre.up:up",
    "server api": "server.commands.centre.api:api",
    "server gateway": "server.commands.centre.gateway:gateway",
    "server prepare": "server.commands.centre.prepare:prepare",
    "server status": "server.commands.status:status",
    "server site": "server.commands.sites:app",
    "server user": "server.commands.access.user:app",
    "server dashboard": "server.commands.access.dashboard:dashboard",
    "server audit": "server.commands.access.audit:app",
    "server roster": "server.commands.centre.roster_drafts:app",
    "server roster init": "server.commands.centre.roster_files:init",
    "server roster add": "server.commands.centre.roster_files:add",
    "server roster remove": "server.commands.centre.roster_files:remove",
    "server roster sign-file": "server.commands.centre.roster_files:sign_file",
    "server roster show": "server.commands.centre.roster_files:show",
    "fleet": "edge.fleet.commands:app",
    "fleet chart": "fl.commands.chart:chart",
}
"""By its words, the function of a command or the Typer app of a group. A group precedes the commands added to it."""

INTERNAL = ("server gateway", "server prepare", "site check-cluster", "site enrol")
"""Commands that only the supervisor and the Helm charts call. The help does not list them."""

_CONTEXT: Mapping[str, Any] = {
    "help_option_names": ["-h", "--help"],
    "token_normalize_func": british,
    "max_content_width": 120,
}


def build() -> click.Group:
    """Return ``fl`` with all installed commands."""
    return _assemble(tuple(SOURCES), _import)


def for_words(words: Sequence[str]) -> click.Group:
    """Return ``fl`` with the command that these words call, or with all commands of the group at which they end.

    If the first word names no command, the result can only list and suggest the top-level commands.
    """
    prefixes = [" ".join(words[:end]) for end in range(1, len(words) + 1)]
    called = next((path for path in reversed(prefixes) if path in SOURCES), None)
    if called is None:
        return _assemble(tuple(path for path in SOURCES if " " not in path), _placeholder)
    root = _assemble((called,), _import)
    if _find(root, words[: called.count(" ") + 2]) and called != prefixes[-1]:
        return root
    return _assemble(tuple(path for path in SOURCES if f"{path} ".startswith(f"{called} ")), _import)


def version() -> click.Command:
    """Return ``fl --version``, which is parsed as a command because it has options of its own."""
    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    app.command(cls=Command, context_settings=dict(_CONTEXT))(_import("fl.commands.version:version"))
    return typer.main.get_command(app)


def _options(
    verbose: Annotated[bool, typer.Option("--verbose", help="Show the traceback of an error.")] = False,
    version: Annotated[bool, typer.Option("--version", help="Show the installed versions and the device.")] = False,
) -> None:
    """Federated learning across Kubernetes edge sites."""


@functools.lru_cache(maxsize=16)
def _assemble(paths: tuple[str, ...], load: Callable[[str], Any]) -> click.Group:
    """Return ``fl`` with these entries of ``SOURCES``; cached, because it takes 0.1 s."""
    app = typer.Typer(
        name="fl",
        cls=Group,
        callback=_options,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings=dict(_CONTEXT),
    )
    groups = {"": app}
    for path in paths:
        try:
            source = load(SOURCES[path])
        except ModuleNotFoundError as err:
            if err.name and err.name.split(".")[0] == re.split("[.:]", SOURCES[path])[0]:
                continue  # that package is not part of this install
            raise
        if isinstance(source, typer.Typer):
            _add_group(groups, path, source)
        else:
            _parent(groups, path).command(path.split()[-1], hidden=path in INTERNAL)(source)
    _use_help_layout(app)
    root = typer.main.get_command(app)
    assert isinstance(root, click.Group)
    for path in json_output.READERS:
        if command := _find(root, path.split()):
            json_output.add_option(command, path)
    return root


def _add_group(groups: dict[str, typer.Typer], path: str, source: typer.Typer) -> None:
    """Add a copy of a group, so that adding commands to it does not change the original."""
    group = typer.Typer()
    group.info = source.info
    group.registered_callback = source.registered_callback
    group.registered_commands = [*source.registered_commands]
    group.registered_groups = [*source.registered_groups]
    _parent(groups, path).add_typer(group, name=path.split()[-1])
    groups[path] = group


def _parent(groups: dict[str, typer.Typer], path: str) -> typer.Typer:
    """Return the group of a command. A group that is not needed, or not installed, starts empty."""
    parent = path.rpartition(" ")[0]
    if parent not in groups:
        _add_group(groups, parent, typer.Typer(no_args_is_help=True))
    return groups[parent]


def _use_help_layout(app: typer.Typer) -> None:
    for command in app.registered_commands:
        command.cls = Command
    for group in app.registered_groups:
        group.cls = Group
        if group.typer_instance:
            _use_help_layout(group.typer_instance)


def _find(root: click.Group, words: Iterable[str]) -> click.Command | None:
    command: click.Command | None = root
    for word in words:
        command = getattr(command, "commands", {}).get(word)
    return command


def _import(source: str) -> Any:
    module, _, name = source.partition(":")
    return getattr(importlib.import_module(module), name)


def _placeholder(source: str) -> Any:
    """Return a placeholder with a command's help text, parsed from its source file because imports take seconds."""
    module, _, name = source.partition(":")
    package, *rest = module.split(".")
    spec = importlib.util.find_spec(package)
    if spec is None or not spec.submodule_search_locations:
        raise ModuleNotFoundError(f"no package {package}", name=package)
    place = Path(spec.submodule_search_locations[0], *rest)
    file = place / "__init__.py" if place.is_dir() else place.with_suffix(".py")
    # Parsing the whole module instead of one statement would take a fifth of the time of ``fl --help``.
    statement = re.search(rf"(?ms)^(def {name}\(|{name} = ).*?\n(?=[^\s)]|\Z)", file.read_text(encoding="utf-8"))
    for node in ast.parse(statement[0]).body if statement else ():
        if isinstance(node, ast.FunctionDef):

            def outline() -> None: ...

            outline.__doc__ = ast.get_docstring(node)
            return outline
        if isinstance(node, ast.Assign):
            assert isinstance(node.value, ast.Call)
            texts = {word.arg: word.value for word in node.value.keywords}
            return typer.Typer(help=ast.literal_eval(texts["help"]) if "help" in texts else None)
    return _import(source)
