"""The earlier names of commands and options, each with the name that the help shows.

Commands are implemented and registered under their earlier names. ``fl.commands._surface`` hides those and derives
the visible commands from this table; ``docs/reference/compatibility.md`` prints it.
"""

from __future__ import annotations

from collections.abc import Mapping

COMMANDS: Mapping[str, str] = {
    "audit list": "server audit",
    "audit export": "server audit --export [FILE]",
    "audit verify": "server audit --verify",
    "chart path": "fleet chart",
    "data scale": "data describe --scale",
    "example copy": "init",
    "example list": "init",
    "fleet history": "fleet status --history",
    "fleet inventory": "fleet plan --inventory",
    "fleet logs": "fleet doctor --logs",
    "fleet pause": "fleet apply --pause",
    "fleet resume": "fleet apply --resume",
    "model download": "model export --weights",
    "model gate": "model evaluate --gate GATE.toml",
    "model vote": "model evaluate --vote",
    "model withdraw": "model release --withdraw",
    "pipeline history": "pipeline show --history",
    "pipeline resume": "pipeline suspend --undo",
    "privacy plan": "run privacy",
    "privacy audit": "run privacy --audit",
    "privacy spent": "run show --privacy",
    "report": "run report",
    "roster init": "server roster --init",
    "roster add": "server roster --add",
    "roster remove": "server roster --remove SITE",
    "roster sign": "server roster --sign",
    "roster show": "server roster --list",
    "run files": "run download --list",
    "run note": "run tag --note [TEXT]",
    "run pause": "run stop --pause",
    "run retention": "run list --expired",
    "secagg key": "site key",
    "secagg verify": "run verify",
    "server api": "server up --api-only",
    "server revocations": "server backup --revocations",
    "status": "server status",
    "server show": "server status --settings",
    "sim check": "sim run --dry-run",
    "sim parity": "run verify --parity",
    "sim report": "sim compare --report",
    "site add": "server site invite",
    "site rejoin": "server site invite --rejoin",
    "site rename": "server site invite --new-id NEW",
    "site approve": "server site approve",
    "site list": "server site list",
    "site show": "server site show",
    "site label": "server site label",
    "site quarantine": "server site quarantine",
    "site revoke": "server site revoke",
    "site dataset propose": "site dataset check --propose",
    "site log accept": "site log --accept-gap",
    "site report": "site log --report",
    "site model reset-baseline": "site model accept --new-baseline",
    "site personal delete": "site state delete --personal",
    "site privacy new": "site privacy --new",
    "site privacy recover": "site privacy --recover",
    "task check": "data check --local",
    "task list": "init --tasks",
    "task sign": "run sign",
    "task train": "sim run --centralised",
    "user add": "server user add",
    "user list": "server user list",
    "user token": "server user token",
    "user role": "server user role",
    "user grant": "server user role --grant PERMISSION",
    "user revoke": "server user role --deny PERMISSION",
    "user disable": "server user disable",
    "user enable": "server user disable --undo",
    "version": "--version",
}
"""An option in a new name selects a *form* of that command. The option's value is the form's last argument."""

OPTIONS: Mapping[tuple[str, str], tuple[str, ...]] = {
    ("--app", "--app-digest"): ("site policy check",),
    ("--diff", "--changes-only"): ("site study show",),
    ("--expect", "--expect-hash"): ("audit verify",),
    ("--force", "--overwrite"): ("model export", "run download"),
    ("--labels", "--labels-file"): ("report", "run export"),
    ("--output", "--out"): ("site policy upgrade",),
    ("--parallel", "--jobs"): ("fleet doctor", "fleet logs", "fleet plan", "fleet remove", "fleet status"),
    ("--release", "--undo"): ("site quarantine",),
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

DEFAULTS: Mapping[str, str] = {"server roster": "install"}
"""Groups that were commands, each with the subcommand that takes the earlier arguments."""

INTERNAL = ("server gateway", "server prepare", "site check-cluster", "site enrol")
"""Commands that only the supervisor and the Helm charts call. They are hidden, and have no other name."""

GROUPS: Mapping[str, str] = {
    "server site": "Invite, approve, list and revoke the centre's sites.",
    "server user": "Manage users, roles and access tokens.",
}
"""The help of the groups that exist only under new names."""
