"""Derives the commands that the help shows from the registered ones, by the tables of ``fl.commands._aliases``."""

from __future__ import annotations

import copy
import itertools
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
    for path, visible in _aliases.COMMANDS.items():
        if command := _find(root, path):
            _rename(root, command, visible)
    for form, path in _aliases.FORMS.items():
        _add_form(root, form, path)
    for spelling, visible in _aliases.ACTION_OPTIONS.items():
        words, flag, _ = _parts(spelling)
        if command := _find(root, " ".join(words)):
            (option,) = [option for option in command.params if flag in option.opts]
            command._option_successors = dict.fromkeys(option.opts, visible)
    for command in filter(None, (_find(root, path) for path in _aliases.INTERNAL)):
        command.hidden = True
    for path, name in _aliases.DEFAULTS.items():
        if isinstance(group := _find(root, path), Group) and name in group.commands:
            group._default = name
            group.params = group.commands[name].params
            group.no_args_is_help = any(parameter.required for parameter in group.params)
    shown = {name for names in SECTIONS["fl"].values() for name in names}
    for name in root.commands.keys() & {path.split()[0] for path in _aliases.COMMANDS} - shown:
        root.commands[name].hidden = True


def sources(typed: list[str]) -> Iterator[tuple[list[str], bool]]:
    """Yield the registered commands that a command line may need, each with whether it is the command being called."""
    words = list(itertools.takewhile(lambda word: not word.startswith("-"), typed))
    for registered, visible in _aliases.COMMANDS.items():
        path, flag, _ = _parts(visible)
        if flag:
            continue
        if _aliases.DEFAULTS.get(" ".join(path[:-1])) == path[-1]:
            path.pop()  # the group alone calls this command
        if words[: len(path)] == path[: len(words)]:
            yield registered.split(), len(words) >= len(path) > 1
    options = {word.partition("=")[0] for word in typed}
    for form, registered in _aliases.FORMS.items():
        path, flag, _ = _parts(form)
        if words[: len(path)] == path and flag in options:
            yield registered.split(), False


def _parts(spelling: str) -> tuple[list[str], str, str]:
    """Split a spelling into its command, the option that selects a form, and that option's value."""
    path, dashes, rest = spelling.partition("--")
    flag, _, value = (dashes + rest).partition(" ")
    return path.split(), flag, value


def _find(root: Group, path: str) -> _Layout | None:
    command: click.Command | None = root
    for word in path.split():
        command = getattr(command, "commands", {}).get(word)
    return command if isinstance(command, _Layout) else None


def _rename(root: Group, command: _Layout, visible: str) -> None:
    """Hide a command, and add a copy under its visible name, with any missing groups."""
    path, flag, _ = _parts(visible)
    if not flag:
        group: click.Group = root
        for depth, word in enumerate(path[:-1], 1):
            text = _aliases.GROUPS.get(" ".join(path[:depth]))
            subgroup = group.commands.setdefault(word, Group(name=word, help=text, no_args_is_help=True))
            assert isinstance(subgroup, click.Group)
            group = subgroup
        group.commands.setdefault(path[-1], copy.copy(command))
    command.hidden = True
    command._successor = visible if path else ""  # --version calls the hidden command, which must not print a note


def _add_form(root: Group, form: str, registered: str) -> None:
    """Let a form's option select the registered command, if both commands are loaded."""
    path, flag, value = _parts(form)
    main = _find(root, " ".join(path))
    selected = copy.copy(_find(root, registered))
    if main is None or selected is None:
        return
    main._forms = {**main._forms, flag: _Form(selected, value)}
    visible = _aliases.COMMANDS.get(registered, registered)
    if visible == form:  # --dry-run is conventional, so the help lists it as an option
        summary = (selected.help or "").partition("\n\n")[0]
        main.params.append(click.Option([flag], is_flag=True, expose_value=False, help=summary))
        selected._successor = ""
    else:
        selected._successor = visible
