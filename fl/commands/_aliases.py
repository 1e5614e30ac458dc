"""The earlier names of commands and options, each with the name that the help shows.

A command that has moved stays registered under its earlier name, and so do new commands of its group.
``fl.commands._surface`` applies these tables, and ``docs/reference/compatibility.md`` prints them.
"""

from __future__ import annotations

from collections.abc import Mapping

COMMANDS: Mapping[str, str] = {
    "audit list": "server audit list",
    "audit export": "server audit export",
    "audit verify": "server audit verify",
    "chart path": "fleet chart",
    "example copy": "init",
    "example list": "init",
    "privacy plan": "run privacy",
    "privacy audit": "run audit-privacy",
    "privacy spent": "run budget",
    "report": "run report",
    "roster init": "server roster init",
    "roster add": "server roster add",
    "roster remove": "server roster remove",
    "roster sign": "server roster sign-file",
    "roster show": "server roster show",
    "secagg key": "site key",
    "secagg verify": "run verify",
    "status": "server status",
    "sim check": "sim run --dry-run",
    "site add": "server site invite",
    "site rejoin": "server site rejoin",
    "site rename": "server site rename",
    "site approve": "server site approve",
    "site reject": "server site reject",
    "site list": "server site list",
    "site show": "server site show",
    "site label": "server site label",
    "site quarantine": "server site quarantine",
    "site release": "server site release",
    "site revoke": "server site revoke",
    "task check": "data inspect",
    "task list": "run tasks",
    "task sign": "run sign",
    "task train": "sim train",
    "user add": "server user add",
    "user list": "server user list",
    "user token": "server user token",
    "user revoke-token": "server user revoke-token",
    "user role": "server user role",
    "user grant": "server user grant",
    "user revoke": "server user revoke",
    "user disable": "server user disable",
    "user enable": "server user enable",
    "version": "--version",
}
"""The registered names that are hidden, each with its visible name."""

FORMS: Mapping[str, str] = {
    "data check --local": "task check",
    "data describe --scale": "data scale",
    "fleet apply --pause": "fleet pause",
    "fleet apply --resume": "fleet resume",
    "fleet doctor --logs": "fleet logs",
    "fleet plan --inventory": "fleet inventory",
    "fleet status --history": "fleet history",
    "init --tasks": "task list",
    "model evaluate --gate GATE.toml": "model gate",
    "model evaluate --vote": "model vote",
    "model export --weights": "model download",
    "model release --withdraw": "model withdraw",
    "pipeline show --history": "pipeline history",
    "pipeline suspend --undo": "pipeline resume",
    "run download --list": "run files",
    "run list --expired": "run retention",
    "run privacy --audit": "privacy audit",
    "run show --privacy": "privacy spent",
    "run stop --pause": "run pause",
    "run tag --note TEXT": "run note",
    "run verify --parity": "sim parity",
    "server audit --export FILE": "audit export",
    "server audit --verify": "audit verify",
    "server backup --revocations": "server revocations",
    "server roster --add": "roster add",
    "server roster --init": "roster init",
    "server roster --list": "roster show",
    "server roster --remove SITE": "roster remove",
    "server roster --sign": "roster sign",
    "server site invite --new-id NEW": "site rename",
    "server site invite --rejoin": "site rejoin",
    "server status --settings": "server show",
    "server up --api-only": "server api",
    "server user disable --undo": "user enable",
    "server user role --deny PERMISSION": "user revoke",
    "server user role --grant PERMISSION": "user grant",
    "sim compare --report": "sim report",
    "sim run --centralised": "task train",
    "sim run --dry-run": "sim check",
    "site dataset check --propose": "site dataset propose",
    "site log --accept-gap": "site log accept",
    "site log --report": "site report",
    "site model accept --new-baseline": "site model reset-baseline",
    "site privacy --new": "site privacy new",
    "site privacy --recover": "site privacy recover",
    "site state delete --personal": "site personal delete",
}
"""The *forms* of 0.3.0, in which an option selects another command, each with that command's registered name.

The option's value is the command's last argument. Do not add forms: a different action is a subcommand.
"""

ACTION_OPTIONS: Mapping[str, str] = {
    "model release --continue": "model continue",
    "run forecast --backtest": "run backtest",
    "server notify list --test": "server notify test",
    "server site approve --reject": "server site reject",
    "server site quarantine --undo": "server site release",
    "server user token --revoke": "server user revoke-token",
    "site log --verify": "site log verify",
}
"""Hidden options that a command implements itself, each with the subcommand that replaces it."""

OPTIONS: Mapping[tuple[str, str], tuple[str, ...]] = {
    ("--app", "--app-digest"): ("site policy check",),
    ("--diff", "--changes-only"): ("site study show",),
    ("--expect", "--expect-hash"): ("audit verify",),
    ("--force", "--overwrite"): ("model export", "run download"),
    ("--labels", "--labels-file"): ("report", "run export"),
    ("--output", "--out"): ("site policy upgrade",),
    ("--parallel", "--jobs"): ("fleet doctor", "fleet logs", "fleet plan", "fleet remove", "fleet status"),
    ("--revoke", "--revoke-site"): ("server confirm",),
    ("--site", "--mapping"): ("task check",),
    ("--sites", "--label"): ("run forecast", "run start"),
    ("--sites", "--num-sites"): ("demo", "privacy audit", "privacy plan", "sim parity", "sim run", "up"),
    ("--to", "--format"): ("run export",),
    ("--to", "--target"): ("sim compare", "sim report"),
    ("--token-file", "--client-tokens"): ("model serve",),
    ("--version", "--model-version"): ("model withdraw", "site model accept", "site model rollback"),
    ("--version", "--policy-version"): ("site policy upgrade",),
    ("--wait", "--follow"): ("pipeline trigger",),
}
"""The earlier and the visible name of an option, with the commands that have it, by their earlier names."""

DEFAULTS: Mapping[str, str] = {"server audit": "list", "server notify": "list", "server roster": "install"}
"""Groups that were commands, each with the subcommand that takes the earlier arguments."""

INTERNAL = ("server gateway", "server prepare", "site check-cluster", "site enrol")
"""Commands that only the supervisor and the Helm charts call. They are hidden, and have no other name."""

GROUPS: Mapping[str, str] = {
    "server audit": "List, export and verify the audit log.",
    "server site": "Invite, approve, list and revoke the centre's sites.",
    "server user": "Manage users, roles and access tokens.",
}
"""The help of the groups that exist only under new names."""
