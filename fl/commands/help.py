"""The layout of ``--help``, and the lookup of commands, also by their earlier names and forms.

``fl.commands._surface`` sets the attributes that these classes use.
"""

from __future__ import annotations

import difflib
import inspect
import re
import sys
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import click
from click.shell_completion import CompletionItem
from typer.core import TyperCommand, TyperGroup

from fl import console
from fl.config._spelling import british

SECTIONS: Mapping[str, Mapping[str, tuple[str, ...]]] = {
    "fl": {
        "Getting started": ("demo", "init", "up", "schema"),
        "For researchers": ("sim", "data", "run", "model", "pipeline"),
        "For data owners": ("site",),
        "For operators": ("server", "fleet"),
    },
    "run": {
        "Prepare a run": ("tasks", "check", "forecast", "backtest", "privacy", "audit-privacy", "sign", "wheels"),
        "Control runs": ("start", "sweep", "pause", "stop", "resume"),
        "Read results": ("list", "show", "log", "report", "compare", "export", "files", "download", "budget", "verify"),
        "Organise runs": ("tag", "note", "retention", "delete"),
    },
    "model": {
        "Manage the registry": ("list", "show", "promote", "rollback", "delete", "erase"),
        "Evaluate at the sites": ("evaluate", "gate", "vote"),
        "Use a model": ("download", "export", "predict", "serve"),
        "Release to the sites": ("key", "release", "status", "continue", "withdraw"),
    },
    "fleet": {
        "Prepare": ("images", "bundle", "chart", "trust", "inventory"),
        "Roll out": ("plan", "apply", "pause", "resume", "rollback", "remove"),
        "Inspect": ("status", "history", "doctor", "logs"),
    },
    "server": {
        "Operate the centre": ("init", "up", "api", "status", "show", "notify"),
        "Back up and restore": ("backup", "restore", "revocations", "confirm"),
        "Work from another computer": ("login", "whoami", "logout"),
        "Control access": ("site", "user", "roster", "audit", "rotate-ca"),
    },
    "site": {
        "Operate the site": (
            "join",
            "run",
            "status",
            "pause",
            "resume",
            "selftest",
            "conformance",
            "state",
            "write-file",
        ),
        "Control its data": ("policy", "dataset", "study", "console", "notify", "log", "report", "privacy", "key"),
        "Use models": ("model", "personal"),
    },
}
"""By group, the commands of each help section. Commands that are not listed follow under "Commands"."""

_EXAMPLES = (
    "fl init tabular my-project",
    "fl up --num-sites 3 --task run.toml",
    "fl schema run > run.schema.json",
    "fl sim run run.toml --num-sites 5 --out runs/first",
    "fl sim sweep skewed-labels --seeds 1-3",
    "fl data check run.toml --dataset sepsis",
    "fl run check run.toml",
    "fl run start run.toml --set run.rounds=20 --tag baseline",
    "fl run list --sort accuracy --limit 10",
    "fl run show 12",
    "fl run report runs/first --open",
    "fl model export runs/first model.onnx",
    "fl model predict model.onnx patients.csv --out scores.csv",
    "fl model serve model.onnx --port 8080",
    "fl server init --address fl.example.org:8443 --roster-authority roster.pub",
    "fl server up --home /var/lib/fedfleet",
    "fl server site invite berlin --out berlin.token",
    "fl site join @berlin.token --policy strict",
    "fl site log --since 7d --refused",
    "fl fleet apply fleet.yaml --label region=north",
)

_SYNONYMS = {
    "cancel": ("stop",),
    "create": ("init", "add", "invite"),
    "describe": ("show",),
    "get": ("show", "list"),
    "logs": ("log",),
    "ls": ("list",),
    "new": ("init",),
    "predict": ("model predict",),
    "rm": ("delete", "remove"),
    "serve": ("model serve",),
    "start": ("up", "run"),
    "submit": ("start", "run start"),
    "train": ("start", "run start", "run"),
    "centre": ("server",),
    "superlink": ("server",),
    "supernode": ("site",),
    "validate": ("check",),
    **dict.fromkeys(("--clients", "--num-clients", "--num-nodes", "--num-supernodes"), ("--num-sites",)),
    **dict.fromkeys(("--epochs", "--lr", "--rounds", "--strategy"), ("--set",)),
    "--num-rounds": ("--rounds", "--set"),
}
"""Words of other command lines, with what they may mean here. The first that exists is suggested."""


class _Form(NamedTuple):
    """A command that an option of another command selects. The option's ``value``, if any, is its last argument."""

    command: click.Command
    value: str = ""


class _Layout(click.Command):
    """What commands and groups have in common."""

    _forms: Mapping[str, _Form] = {}
    _successor = ""
    """The visible name of a hidden command."""
    _option_successors: Mapping[str, str] = {}
    """By the name of a hidden option, the visible spelling that replaces it."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. On a terminal, name the successors of the earlier names among them."""
        typed = {word.partition("=")[0] for word in args}
        if sys.stderr.isatty() and not ctx.resilient_parsing:
            if self._successor:
                console.say(f"note: {ctx.command_path} is now fl {self._successor}")
            for name in sorted(typed.intersection(self._option_successors)):
                console.say(f"note: {name} is now fl {self._option_successors[name]}")
            for option in _visible(self):
                for name in typed.intersection(option.opts).difference(documented_names(option)):
                    console.say(f"note: {name} is now {documented_names(option)[-1]}")
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as err:
            known = [name for option in _visible(self) for name in (*documented_names(option), *option.secondary_opts)]
            meant = [name for name in _SYNONYMS.get(err.option_name, ()) if name in known]
            close = meant[:1] or _closest(err.option_name, known)
            raise click.NoSuchOption(err.option_name, possibilities=close, ctx=ctx) from None
        except click.BadParameter as err:
            if isinstance(err.param, click.Option):
                err.param_hint = sorted(typed.intersection(err.param.opts)) or documented_names(err.param)
            raise

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the visible names."""
        earlier = {name for option in self.params for name in option.opts if name not in documented_names(option)}
        return [item for item in super().shell_complete(ctx, incomplete) if item.value not in earlier]

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the help as plain text, without earlier names."""
        formatter.write_usage(ctx.command_path, " ".join(self.collect_usage_pieces(ctx)))
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(_plain(self.help))
        if isinstance(self, Group):
            self.format_commands(ctx, formatter)
        for title, kind in (("Arguments", click.Argument), ("Options", click.Option)):
            _section(formatter, title, [_row(it) for it in _visible(self) if isinstance(it, kind)])
        if isinstance(self, Command) or getattr(self, "invoke_without_command", False):
            _section(formatter, "Example", [(it, "") for it in _EXAMPLES if it.startswith(f"{ctx.command_path} ")])


class Command(_Layout, TyperCommand):
    """A command whose help shows only the documented names of its options."""


class Group(_Layout, TyperGroup):
    """A command group whose help has the sections of ``SECTIONS``."""

    _default = ""
    """The subcommand for arguments that name none. The group accepts its ``params``, and forwards them."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.commands = dict(self.commands)  # a copy, because commands are added under their visible names

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Return the parameters that the group parses itself."""
        forwarded = self.params if self._default else []
        return [parameter for parameter in super().get_params(ctx) if parameter not in forwarded]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, as those of the default subcommand if they name no other."""
        if args:
            takes_arguments = any(isinstance(parameter, click.Argument) for parameter in self.params)
            fits_default = takes_arguments or args[0].startswith("-")  # otherwise it is a mistyped subcommand
            needs_default = fits_default and args[0] not in (*self.commands, *ctx.help_option_names)
        else:
            needs_default = not self.no_args_is_help and not ctx.resilient_parsing
        if self._default and needs_default:
            args = [self._default, *args]
        return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Return the usage, with the command in brackets if the group also runs without one."""
        *parameters, command = super().collect_usage_pieces(ctx)
        return [*parameters, "[COMMAND]" if self.invoke_without_command else command]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the sections."""
        listed = _listed(self)
        width = max(map(len, listed), default=0)
        sections = SECTIONS.get(ctx.command_path.removeprefix("fl "), {})
        for title, names in {**sections, "Commands": tuple(listed)}.items():
            rows = [(name.ljust(width), _summary(listed.pop(name))) for name in names if name in listed]
            _section(formatter, title, rows)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the command that the arguments name, or the form of it that one of them selects."""
        word = british(args[0])
        if word not in self.commands and not word.startswith("-") and not ctx.resilient_parsing:
            listed = _listed(self)
            meant = [name for name in _SYNONYMS.get(word, ()) if name.split()[0] in listed]
            close = meant or _closest(word, listed)
            ctx.fail(f"No such command {args[0]!r}." + (f" Did you mean {close[0]!r}?" if close else ""))
        name, command, rest = super().resolve_command(ctx, args)
        if not (isinstance(command, _Layout) and command._forms):
            return name, command, rest
        flags, rest = _take_forms(command, rest)
        if len(flags) > 1 and not ctx.resilient_parsing:
            raise click.UsageError(f"{' and '.join(flags)} exclude each other", click.Context(command, ctx, name))
        return (f"{name} {flags[0]}", command._forms[flags[0]].command, rest) if flags else (name, command, rest)


def documented_names(parameter: click.Parameter) -> list[str]:
    """Return a parameter's short names and its first long name. Further long names are deprecated spellings."""
    deprecated = [name for name in parameter.opts if name.startswith("--")][1:]
    return [name for name in parameter.opts if name not in deprecated]


def _take_forms(command: _Layout, args: list[str]) -> tuple[list[str], list[str]]:
    """Return the options among the arguments that select a form, and the arguments for that form."""
    options = [it for one in (command, *(form.command for form in command._forms.values())) for it in one.params]
    with_value = {name for it in options if isinstance(it, click.Option) and not it.is_flag for name in it.opts}
    words, flags, rest, values = list(args), [], [], []
    while words and words[0] != "--":
        word = words.pop(0)
        flag, equals, value = word.partition("=")
        form = command._forms.get(british(flag))
        if form is None or (equals and not form.value):
            rest += [word, words.pop(0)] if british(word) in with_value and words else [word]
            continue
        flags.append(british(flag))
        if equals or (form.value and words and not words[0].startswith("-")):
            values.append(value if equals else words.pop(0))
    return flags, [*rest, *(["--"] if words or values else []), *words[1:], *values]


def _closest(word: str, known: Iterable[str]) -> list[str]:
    """Return the known name that is most like a word, if one is similar or starts the same."""
    names = list(known)
    longer = [name for name in names if len(name.lstrip("-")) > 2 and word.startswith(name)]
    return difflib.get_close_matches(word, names, 1, 0.75) or longer[:1]


def _listed(command: click.Command) -> dict[str, click.Command]:
    return {name: below for name, below in getattr(command, "commands", {}).items() if not below.hidden}


def _visible(command: click.Command) -> list[click.Parameter]:
    if isinstance(command, Group) and command._default:
        return []  # the default subcommand shows them
    return [parameter for parameter in command.params if not getattr(parameter, "hidden", False)]


def _summary(command: click.Command) -> str:
    """Return the first paragraph of a command's help."""
    return " ".join(_plain(command.help).partition("\n\n")[0].split())


def _plain(text: str | None) -> str:
    return re.sub(r"\[dim\](.*?)\[/\]", r"(\1)", inspect.cleandoc(text or ""))


def _row(parameter: click.Parameter) -> tuple[str, str]:
    """Return a parameter as it is typed, and its description with its default."""
    text, default, kind = _plain(getattr(parameter, "help", "")), parameter.default, parameter.type
    if not isinstance(parameter, click.Option):
        return (parameter.metavar or str(parameter.name).upper()).strip("[]"), text
    names = ", ".join(sorted(documented_names(parameter), key=len))
    if parameter.is_flag:
        default = parameter.secondary_opts and (names if default else parameter.secondary_opts[0])
        names = " / ".join([names, *parameter.secondary_opts])
    elif isinstance(kind, click.Choice):
        names += f" {parameter.metavar or '|'.join(map(str, kind.choices))}"
    else:
        value = kind.name.removesuffix(" range")
        names += f" {parameter.metavar or {'integer': 'N', 'float': 'NUMBER'}.get(value, value.upper())}"
    has_default = default not in (None, "", [], ()) and "default" not in text
    return names, f"{text} (required)" if parameter.required else text + f" (default: {default})" * has_default


def _section(formatter: click.HelpFormatter, title: str, rows: list[tuple[str, str]]) -> None:
    if rows:
        with formatter.section(title):
            formatter.write_dl(rows)
