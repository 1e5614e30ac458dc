"""``fl site policy``: check and sign the owner's policy."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import sys
from pathlib import Path
from typing import Annotated, Literal

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.commands.options import AsJson, PasswordFile
from fl.config import read_toml
from fl.errors import ConfigError, InputError

policy = typer.Typer(help="Check and sign the site owner's policy file.", no_args_is_help=True)

FileArgument = Annotated[Path | None, typer.Argument(help="Policy file; defaults to HOME/policy.toml.")]


@policy.callback()
def policy_group() -> None:
    """Check and sign the site owner's policy file."""


@policy.command()
def check(
    file: FileArgument = None,
    home: HomeOption = None,
    app_digest: Annotated[
        str | None,
        typer.Option("--app-digest", metavar="DIGEST", help="Check whether this app may run as custom code."),
    ] = None,
    at: Annotated[datetime.datetime | None, typer.Option(help="Check at this time, in the policy's time zone.")] = None,
    as_json: AsJson = False,
) -> None:
    """Validate and explain a policy file, and warn about gaps.

    Includes the site's datasets and privacy budget, and the lines that would allow again what an upgrade has closed.
    Exits with status 2 if the file is invalid, or if it refuses the app given with --app-digest.
    """
    from edge.owner import closed_policy
    from edge.owner.approvals import isolation
    from edge.owner.egress import ledger_guard
    from edge.reports import closed_keys, dataset_check, policy_report, privacy, remaining_risks
    from edge.status.usage import Usage
    from fl.config import time_windows
    from fl.policy import signatures, site_checks
    from fl.policy.loader import Policy

    state = home_of(home)
    path = file or state.policy
    if not path.exists() and (file is not None or not state.site_file.exists()):
        raise ConfigError(f"no such file: {path}", hint="fl site policy template prints a policy")
    found = Policy.from_file(path)
    zone = time_windows.find_zone(found.hours.time_zone)
    now = at.replace(tzinfo=zone) if at else datetime.datetime.now(zone)
    try:
        offered = policy_report.offered_data(state)
        gaps = policy_report.gaps(found, offered)
    except InputError as err:
        if file is None:
            raise
        offered = {}  # the site's other files do not make this one invalid
        gaps = [policy_report.Gap("datasets", err.message), *policy_report.gaps(found, offered)]
    gaps += [policy_report.Gap("ledger", alert) for alert in ledger_guard.alerts(state)]
    spending = privacy.statement(state, found)
    risks = remaining_risks.remaining_risks(found)
    isolated = ""
    with contextlib.suppress(InputError):  # a file can be checked without a site
        isolated = isolation.describe(state.site(), found)
    former = closed_policy.former_tables(state) if file is None else read_toml(file)
    closed = None if former is None else closed_keys.find(former, offered)
    if not as_json:
        rows = policy_report.protection_rows(found, offered, spending)
        rows += [("isolation", isolated)] if isolated else []
        rows += policy_report.resource_rows(found, Usage(state.usage, found), now)
        rows += risks.items()
        console.print_table(("", ""), rows, prose=True)
        for gap in gaps:
            console.warn(gap.message)
        if closed:
            sys.stdout.write(closed_keys.explanation(closed))
    if app_digest is not None:
        site_checks.check_app(found, app_digest)
        site_checks.check_work_hours(found, now)
        console.say(f"the app {app_digest} may run")
    if as_json:
        console.print_json(
            {
                "file": path if path.exists() else None,
                "signed": signatures.pinned_key(path) is not None,
                "policy": policy_report.settings(found),
                "allows_any_code": found.apps.allows_any_code,
                "datasets": [dataset_check.describe(name, dataset, found) for name, dataset in offered.items()],
                "privacy": spending,
                "closed": closed and dataclasses.asdict(closed),
                "isolation": isolated,
                "remaining_risks": risks,
                "warnings": [dataclasses.asdict(gap) for gap in gaps],
            }
        )


@policy.command()
def template(
    preset: Annotated[
        Literal["strict", "open"], typer.Argument(help="strict has the defaults; open protects nothing.")
    ] = "strict",
) -> None:
    """Print a preset, as fl site join --policy installs it."""
    from fl.policy.templates import PRESETS

    sys.stdout.write(PRESETS[preset])


@policy.command()
def sign(
    file: Annotated[Path, typer.Argument(help="The policy file, or datasets.toml.")],
    key: Annotated[Path, typer.Option(help="The owner's private key, created with fl site key.")],
    password_file: PasswordFile = None,
) -> None:
    """Sign a policy or datasets file, for a site that requires it.

    Copy the public key to HOME/keys/policy.pub at the site. The site then refuses all work without a valid signature.
    """
    from edge.owner import datasets, owner_files
    from fl.policy import loader

    signer = owner_files.read_key(key, password_file)
    is_datasets = file.name == datasets.FILE or "datasets" in read_toml(file)
    console.say(f"wrote {(datasets.sign if is_datasets else loader.sign)(file, signer)}")
