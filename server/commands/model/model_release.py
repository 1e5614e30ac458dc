"""``fl model release``, ``withdraw`` and ``key``: the options of these commands. ``release_client`` implements them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.config import names
from fl.errors import ConfigError
from fl.system.files import read_secret, write_atomic
from server.commands import completion
from server.commands.model.model_export import Base, Code, Data, Read, TaskFile
from server.commands.options import Centre, connected

DEFAULT_SOAK = "1h"
UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
MAX_DURATION_S = 365 * 86_400

Alias = Annotated[
    str, typer.Argument(metavar="ALIAS", help="The alias, such as production.", autocompletion=completion.aliases)
]
Project = Annotated[
    str | None, typer.Option("--project", help="The alias's project; needed if several of yours have the alias.")
]
PasswordFile = Annotated[Path | None, typer.Option("--password-file", help="File with the password of the key.")]
_Detach = Annotated[bool, typer.Option("--detach", "-d", help="Do not follow the rollout.")]
_LIMITS = "Automatic rollback at each site"


def key(
    path: Annotated[Path, typer.Argument(metavar="FILE", help="The private key; created if it does not exist.")],
    alias: Annotated[str, typer.Argument(metavar="ALIAS", help="The alias that the key will sign.")] = "production",
    project: Annotated[str, typer.Option("--project", help="The alias's project.")] = "default",
    password_file: PasswordFile = None,
) -> None:
    """Create or read a release key, and print the owners' policy lines."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from fl.secagg.storage import read_identity, write_private_key
    from server.commands.model.release_client import policy_table

    names.MODEL.check(alias)
    names.PROJECT.check(project)
    password = read_password(password_file)
    if not path.exists():
        write_private_key(path, Ed25519PrivateKey.generate(), password)
        console.say(f"wrote {path}; keep it off the centre, and back it up")
    public = read_identity(path, "release", password).public.hex()
    if not (public_file := path.with_name(f"{path.name}.pub")).exists():
        write_atomic(public_file, f"{public}\n")
    console.say("each site's owner adds these lines to policy.toml:")
    console.out.print(policy_table(project, alias, public), markup=False, soft_wrap=True)


@connected
def release(
    alias: Alias,
    key_file: Annotated[
        Path | None, typer.Option("--key", metavar="FILE", help="The private key, from fl model key.")
    ] = None,
    canary: Annotated[
        list[str] | None, typer.Option(metavar="LABEL=VALUE", help="Release to the sites with these labels first.")
    ] = None,
    soak: Annotated[
        str | None,
        typer.Option(metavar="TIME", help=f"How long the canaries serve it alone. [dim]default: {DEFAULT_SOAK}[/]"),
    ] = None,
    shadow: Annotated[
        str | None, typer.Option(metavar="TIME", help="How long each site runs it in shadow mode before it switches.")
    ] = None,
    sites: Annotated[
        str | None, typer.Option(metavar="ID,ID…", help="Only these sites; default: all that allow the model.")
    ] = None,
    window: Annotated[
        int | None,
        typer.Option(help="Requests that the limits apply to. [dim]default: 200[/]", rich_help_panel=_LIMITS),
    ] = None,
    max_error_rate: Annotated[
        float | None,
        typer.Option(
            help="Share of server errors and non-finite outputs. [dim]default: 0.01[/]", rich_help_panel=_LIMITS
        ),
    ] = None,
    max_p95_ms: Annotated[
        float | None, typer.Option(help="95th percentile of the latency.", rich_help_panel=_LIMITS)
    ] = None,
    max_disagreement: Annotated[
        float | None,
        typer.Option(
            help="Share of rows that differ from the active version's; needs --shadow.", rich_help_panel=_LIMITS
        ),
    ] = None,
    file: Annotated[
        Path | None, typer.Option(metavar="MODEL.onnx", help="An export of the alias's model; needs no torch.")
    ] = None,
    retry: Annotated[bool, typer.Option("--retry", help="Release a model again that failed or was withdrawn.")] = False,
    detach: _Detach = False,
    password_file: PasswordFile = None,
    code: Code = None,
    base: Base = None,
    task_file: TaskFile = None,
    data: Data = None,
    read: Read = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    project: Project = None,
    *,
    new_schema: Annotated[
        bool, typer.Option("--new-schema", help="Declare changed inputs or outputs, which each owner must accept.")
    ] = False,
) -> None:
    """Export, sign and roll out an alias's model to the sites.

    The key is used only on this computer. Repeating the command follows the same release again.
    """
    from fl.secagg.storage import read_identity
    from fl.serving.release import Limits
    from server.commands.data_client import parse_sites
    from server.commands.model import release_client
    from server.commands.run.run_client import as_plain

    names.MODEL.check(alias)
    limits = {
        "window": window,
        "max_error_rate": max_error_rate,
        "max_p95_ms": max_p95_ms,
        "max_disagreement": max_disagreement,
    }
    if soak is not None and not canary:
        raise ConfigError("--soak applies to the canary sites", hint="add --canary LABEL=VALUE")
    if sites is not None and not parse_sites(sites):
        raise ConfigError("--sites names no site", hint="omit it to release to all sites")
    if file and (code or base or task_file or data or read):
        raise ConfigError(
            "--code, --base, --task, --data and --read apply to an export, but --file is already exported"
        )
    plan = release_client.Plan(
        shadow_s=parse_duration("--shadow", shadow or "0"),
        limits=Limits(**{name: value for name, value in limits.items() if value is not None}),  # type: ignore[arg-type]
        sites=tuple(sorted(set(parse_sites(sites or "")))),
        canary=_parse_labels(canary or ()),
        soak_s=parse_duration("--soak", soak or DEFAULT_SOAK) if canary else 0.0,
        has_new_schema=new_schema,
    )
    if max_disagreement is not None and not plan.shadow_s:
        raise ConfigError("--max-disagreement is measured in shadow mode", hint="add --shadow 1h")
    if key_file is None:
        raise ConfigError("a release needs --key FILE", hint=f"create a key with fl model key release.key {alias}")
    signer = read_identity(key_file, "release", read_password(password_file)).key
    source = release_client.Source(
        file=file, code=code, base=base, task_file=task_file, data=tuple(data or ()), read=tuple(read or ())
    )
    with centre.client() as client:
        row = release_client.release(client, alias, signer, plan, source, project=project, retry=retry)
        if not detach:
            row = release_client.follow(client, row)
    if as_json:
        console.print_json(as_plain(row))


@connected
def continue_rollout(
    alias: Alias, detach: _Detach = False, centre: Centre = Centre(), as_json: AsJson = False, project: Project = None
) -> None:
    """End a release's canary phase now, and roll it out to all sites."""
    from server.commands.model import release_client
    from server.commands.run.run_client import as_plain

    names.MODEL.check(alias)
    with centre.client() as client:
        row = release_client.continue_rollout(client, alias, project)
        if not detach:
            row = release_client.follow(client, row)
    if as_json:
        console.print_json(as_plain(row))


@connected
def withdraw(
    alias: Alias,
    version: Annotated[
        int | None, typer.Option("--model-version", min=1, help="The release to withdraw. [dim]default: the newest[/]")
    ] = None,
    centre: Centre = Centre(),
    project: Project = None,
) -> None:
    """Withdraw a release without moving the alias.

    Sites that serve it return to the version they retained.
    """
    from server.commands.model import release_client

    with centre.client() as client:
        before = client.serving(alias, project=project)
        row = client.withdraw_release(alias, version or release_client.newest(before).number, project=before.project)
        if any(old.number == row.number and old.state in release_client.ENDED for old in before.releases):
            earlier = f"; withdraw v{before.current} with --model-version {before.current}" if before.current else ""
            console.say(f"{alias} v{row.number} is already {row.state}{earlier}")
        else:
            release_client.report_withdrawal([row.number], client.serving(alias, project=before.project))


def parse_duration(option: str, text: str) -> float:
    """Parse a duration such as ``90s``, ``30m``, ``1h30m`` or ``7d`` to seconds.

    Raises:
        ConfigError: If it has no unit, or is longer than a year.
    """
    part = r"([0-9]{1,9}(?:\.[0-9]{1,9})?)([smhd])"
    if text != "0" and not re.fullmatch(f"(?:{part}){{1,4}}", text):
        raise ConfigError(f"{option} is {text[:40]!r}, which is not a duration", hint="such as 90s, 30m, 24h or 7d")
    seconds = float(sum(float(amount) * UNITS_S[unit] for amount, unit in re.findall(part, text)))
    if seconds > MAX_DURATION_S:
        raise ConfigError(f"{option} is {text}, must be at most 365d")
    return seconds


def _parse_labels(pairs: list[str] | tuple[()]) -> dict[str, str]:
    labels: dict[str, str] = {}
    for text in pairs:
        name, equals, value = text.partition("=")
        if not (name and equals):
            raise ConfigError(f"--canary {text[:80]!r} is not a label", hint="--canary region=north")
        if labels.setdefault(name, value) != value:
            raise ConfigError(f"--canary has two values for {name[:80]!r}", hint="a canary must have all the labels")
    return labels


def read_password(path: Path | None) -> bytes | None:
    """Read the password of a release key; ``None`` without a file."""
    return read_secret(path).encode() if path else None
