"""The layout of ``--help``, and the suggestions for a mistyped command or option."""

from __future__ import annotations

import difflib
import inspect
import re
from collections.abc import Iterable, Mapping

import click
from typer.core import TyperCommand, TyperGroup

from fl.config.spelling import british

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
        "Manage the registry": ("list", "show", "register", "promote", "rollback", "delete", "erase"),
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
        "Operate the centre": ("init", "up", "api", "status", "show", "notify", "check-upgrade"),
        "Back up and restore": ("backup", "restore", "revocations", "confirm"),
        "Work from another computer": ("login", "whoami", "logout"),
        "Control access": ("site", "user", "dashboard", "roster", "audit", "rotate-ca"),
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
            "check-upgrade",
        ),
        "Control its data": ("policy", "dataset", "study", "console", "notify", "log", "report", "privacy", "key"),
        "Use models": ("model", "personal"),
        "Back up and restore": ("backup", "restore", "confirm"),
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
    "fl site join @berlin.token",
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
    "report": ("run report",),
    "rm": ("delete", "remove"),
    "serve": ("model serve",),
    "start": ("up", "run"),
    "status": ("server status", "show"),
    "submit": ("start", "run start"),
    "train": ("start", "run start", "run"),
    "centre": ("server",),
    "superlink": ("server",),
    "supernode": ("site",),
    "validate": ("check",),
    **dict.fromkeys(("--clients", "--num-clients", "--num-nodes", "--num-supernodes"), ("--num-sites",)),
    "--sites": ("--num-sites", "--label"),
    "--force": ("--overwrite",),
    "--stream": ("--follow",),
    "--wait": ("--follow",),
    **dict.fromkeys(("--epochs", "--lr", "--rounds", "--strategy"), ("--set",)),
    "--num-rounds": ("--rounds", "--set"),
}
"""Words of other command lines, with what they may mean here. The first that exists is suggested."""


class _Layout(click.Command):
    """What commands and groups have in common."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, and suggest an option for an unknown one."""
        words = list(args)  # the parser consumes them
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as err:
            known = [name for option in self.params for name in (*option.opts, *option.secondary_opts)]
            meant = [name for name in _SYNONYMS.get(err.option_name, ()) if name in known]
            close = meant[:1] or _closest(err.option_name, known)
            raise click.NoSuchOption(err.option_name, possibilities=close, ctx=ctx) from None
        except click.BadParameter as err:
            if isinstance(err.param, click.Option):
                typed = {word.partition("=")[0] for word in words}
                err.param_hint = sorted(typed.intersection(err.param.opts)) or err.param.opts
            raise

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the help as plain text."""
        formatter.write_usage(ctx.command_path, " ".join(self.collect_usage_pieces(ctx)))
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(_plain(self.help))
        if isinstance(self, Group):
            self.format_commands(ctx, formatter)
        for title, kind in (("Arguments", click.Argument), ("Options", click.Option)):
            _section(formatter, title, [_row(it) for it in self.params if isinstance(it, kind)])
        if isinstance(self, Command) or getattr(self, "invoke_without_command", False):
            _section(formatter, "Example", [(it, "") for it in _EXAMPLES if it.startswith(f"{ctx.command_path} ")])


class Command(_Layout, TyperCommand):
    """A command with this layout."""


class Group(_Layout, TyperGroup):
    """A command group whose help has the sections of ``SECTIONS``."""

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
        """Return the command that the arguments name, or suggest one."""
        word = british(args[0])
        if word not in self.commands and not word.startswith("-") and not ctx.resilient_parsing:
            listed = _listed(self)
            meant = [name for name in _SYNONYMS.get(word, ()) if name.split()[0] in listed]
            close = meant or _closest(word, listed)
            ctx.fail(f"No such command {args[0]!r}." + (f" Did you mean {close[0]!r}?" if close else ""))
        return super().resolve_command(ctx, args)


def _closest(word: str, known: Iterable[str]) -> list[str]:
    """Return the known name that is most like a word, if one is similar or starts the same."""
    names = list(known)
    longer = [name for name in names if len(name.lstrip("-")) > 2 and word.startswith(name)]
    return difflib.get_close_matches(word, names, 1, 0.75) or longer[:1]


def _listed(command: click.Command) -> dict[str, click.Command]:
    return {name: below for name, below in getattr(command, "commands", {}).items() if not below.hidden}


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
    names = ", ".join(sorted(parameter.opts, key=len))
    if parameter.is_flag:
        if default is not None:  # otherwise the command decides, as the option's text explains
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
