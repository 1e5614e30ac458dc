"""Derives the commands that the help shows from the registered ones, by the tables of ``fl.commands._aliases``."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

import click

from fl.commands import _aliases, _json_output
from fl.commands.help import SECTIONS, Group, _Form, _Layout


class Root(Group):
    """The ``fl`` command."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        _arrange(self)


def _arrange(root: Group) -> None:
    """Give the loaded commands and their options their visible names, and hide the earlier ones."""
    for path in _json_output.READERS:
        if command := _find(root, path):
            _json_output.add_option(command, path)
    for (earlier, visible), paths in _aliases.OPTIONS.items():
        for command in filter(None, (_find(root, path) for path in paths)):
            for option in command.params:
                option.opts = [name for old in option.opts for name in ([visible, old] if old == earlier else [old])]
    # A command precedes its forms in the table.
    for path, visible in _aliases.COMMANDS.items():
        if command := _find(root, path):
            _add(root, visible, copy.copy(command))
            command.hidden, command._successor = True, "" if visible.startswith("-") else visible
    for command in filter(None, (_find(root, path) for path in _aliases.INTERNAL)):
        command.hidden = True
    for path, name in _aliases.DEFAULTS.items():
        if isinstance(group := _find(root, path), Group):
            group._default = name
            group.params = group.commands[name].params
    shown = {name for names in SECTIONS["fl"].values() for name in names}
    for name in root.commands.keys() & {path.split()[0] for path in _aliases.COMMANDS} - shown:
        root.commands[name].hidden = True


def sources(typed: list[str]) -> Iterator[tuple[list[str], bool]]:
    """Yield the registered commands that a command line may need, each with whether it is the command being called."""
    words = [word for word in typed if not word.startswith("-")]
    for earlier, visible in _aliases.COMMANDS.items():
        path, flag, _ = _parts(visible)
        if path and words[: len(path)] == path[: len(words)]:
            is_called = len(words) >= len(path)
            if not (flag and is_called) or {flag, "--help", "-h"} & {word.partition("=")[0] for word in typed}:
                yield earlier.split(), is_called and not flag and len(path) > 1


def _parts(visible: str) -> tuple[list[str], str, str]:
    """Split a visible name into its command, the option that selects a form, and that option's value."""
    path, dashes, rest = visible.partition("--")
    flag, _, value = (dashes + rest).partition(" ")
    return path.split(), flag, value


def _find(root: Group, path: str) -> _Layout | None:
    command: click.Command | None = root
    for word in path.split():
        command = getattr(command, "commands", {}).get(word)
    return command if isinstance(command, _Layout) else None


def _add(root: Group, visible: str, command: click.Command) -> None:
    path, flag, value = _parts(visible)
    if not flag:
        group: click.Command = root
        for depth, word in enumerate(path, 1):
            text = _aliases.GROUPS.get(" ".join(path[:depth]))
            below = command if depth == len(path) else Group(name=word, help=text, no_args_is_help=True)
            assert isinstance(group, click.Group)
            group = group.commands.setdefault(word, below)
    elif path and (main := _find(root, " ".join(path))):
        main._forms = {**main._forms, flag: _Form(command, value)}
