"""``fl site policy``: check, upgrade and sign the owner's policy."""

from __future__ import annotations

import dataclasses
import datetime
import shlex
import sys
from pathlib import Path
from typing import Annotated, Literal

import typer

from edge.commands.options import HomeOption, KeyOption, home_of
from fl import console
from fl.commands._options import AsJson, PasswordFile
from fl.config import read_toml
from fl.config.toml import parse_toml, read_text
from fl.errors import ConfigError, InputError

policy = typer.Typer(help="Check, upgrade and sign the site owner's policy file.", no_args_is_help=True)

FileArgument = Annotated[Path | None, typer.Argument(help="Policy file; defaults to HOME/policy.toml.")]


@policy.callback()
def policy_group() -> None:
    """Check, upgrade and sign the site owner's policy file."""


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

    Includes the site's datasets and privacy budget. Exits with status 2 if the file is invalid, or if it refuses the
    app given with --app-digest.
    """
    from edge.egress import ledger_guard
    from edge.reports import _remaining_risks, dataset_check, policy_report, privacy
    from edge.status.usage import Usage
    from fl.config import time_windows
    from fl.policy import policy_upgrade, signatures, site_checks
    from fl.policy.loader import Policy

    state = home_of(home)
    path = file or state.policy
    if not path.exists() and (file is not None or not state.site_file.exists()):
        raise ConfigError(f"no such file: {path}", hint="fl site policy template strict prints a policy")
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
    gaps += [policy_report.Gap("lost_policy", text) for text in ([] if file else policy_report._loss_warnings(state))]
    gaps += [policy_report.Gap("ledger", alert) for alert in ledger_guard.alerts(state)]
    spending = privacy.statement(state, found)
    added = [] if found.controls_selections else policy_upgrade._added_by_version_3(found)
    risks = _remaining_risks.remaining_risks(found)
    if not as_json:
        rows = policy_report.protection_rows(found, offered, spending)
        if added:
            rows += [("" if index else "version 3 adds", text) for index, text in enumerate(added)]
            rows.append(("", "to get it: fl site policy upgrade --policy-version 3"))
        rows += policy_report.resource_rows(found, Usage(state.usage, found), now)
        rows += risks.items()
        console.print_table(("", ""), rows, prose=True)
        for gap in gaps:
            console.warn(gap.message)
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
                "allows_any_code": found.allows_any_code,
                "datasets": [dataset_check.describe(name, dataset, found) for name, dataset in offered.items()],
                "privacy": spending,
                "version_3_adds": added,
                "remaining_risks": risks,
                "warnings": [dataclasses.asdict(gap) for gap in gaps],
            }
        )


@policy.command()
def upgrade(
    file: FileArgument = None,
    home: HomeOption = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would change, and write nothing.")] = False,
    output: Annotated[
        Path | None,
        typer.Option("--out", metavar="FILE|-", help="Write the result to a new file or to stdout instead."),
    ] = None,
    key: KeyOption = None,
    password_file: PasswordFile = None,
    *,
    version: Annotated[int, typer.Option("--policy-version", min=2, max=3, help="The version to write.")] = 2,
    as_json: AsJson = False,
) -> None:
    """Convert a policy to version 2 or 3, and show what changes.

    Keeps all comments and restrictions, and saves the old file as policy.toml.v1 or .v2. Creates a policy if the site
    has none. The change applies without a restart.
    """
    from edge import owner_files
    from edge.reports import policy_report
    from fl.policy import _history, policy_upgrade, signatures
    from fl.policy.loader import Policy
    from fl.policy.templates import FIRST_POLICY

    state = home_of(home)
    path = file or state.policy
    if file is None and not path.exists():
        state.site()  # a mistyped --home must not create a policy
    changes: list[str] = []

    def print_json(written: Path | None = None, text: str | None = None) -> None:
        if as_json:
            console.print_json({"version": max(before, version), "changes": changes, "path": written, "text": text})

    # An upgrade must not sign a file that someone else has changed, so this also verifies the signature.
    if (before := Policy.from_file(path).version) >= version:
        console.say(f"{path} already has version {before}" + "; --policy-version 3 is stricter" * (before < 3))
        if output is None:
            return print_json()
        text = read_text(path)
    else:
        text = policy_upgrade.upgraded(
            read_text(path) if file or path.exists() else FIRST_POLICY, path, version=version
        )
        found = Policy.from_tables(parse_toml(text, str(path)))
        offered = policy_report.offered_data(state)
        console.say(f"version {version} is stricter:")
        has_data = bool(offered) or not state.site_file.exists()
        changes = policy_upgrade.changes(found, has_data=has_data) if before == 1 else []
        changes += policy_upgrade._added_by_version_3(found) if found.controls_selections else []
        for change in changes:
            console.say(f"  {change}")
        if before == 1 and not found.apps.builtin:
            console.say("apps.builtin = false is added, so that apps.allow still limits the built-in tasks")
        if version < 3:
            console.say("the newest version is 3; --policy-version 3 is stricter still")
        for gap in policy_report.gaps(found, offered):
            if gap.key != "datasets":
                console.warn(gap.message)
    if dry_run:
        console.say("nothing was written")
        return print_json(text=text)
    if output == Path("-"):
        sys.stdout.write("" if as_json else text)
        return print_json(text=text)
    signer, target = owner_files.read_key(key, password_file), output or path
    if output is None:
        owner_files.check_writable(path, signer, otherwise="--out FILE writes the result elsewhere")
    elif output.exists():
        raise ConfigError(f"{output} already exists", hint="choose another name for --out")
    backup = policy_upgrade.back_up(path, version=before) if output is None and path.exists() else None
    owner_files.replace(target, text, signer, signatures.SIGNING_CONTEXT)
    if target.resolve() == state.policy.resolve():
        _history.remember(state.policy, max(before, version))
    console.say(f"wrote {target}" + (f"; the old policy is in {backup}" if backup else ""))
    if signer is None and signatures.signature_path(path).exists():
        console.warn(f"the new policy is not signed yet: fl site policy sign {shlex.quote(str(target))} --key FILE")
    return print_json(target, text)


@policy.command()
def template(
    preset: Annotated[Literal["strict", "safe"], typer.Argument(help="strict is version 3, safe version 2.")] = "safe",
) -> None:
    """Print a preset, as fl site join --policy installs it."""
    from fl.policy.templates import PRESETS

    sys.stdout.write(PRESETS[preset])


@policy.command("open")
def _open(
    reason: Annotated[str, typer.Option(help="Why; recorded in the egress log.")], home: HomeOption = None
) -> None:
    """Let a site that has lost its policy work without one.

    The site then runs any code, and no longer warns about the loss. To keep it protected, restore the file instead.
    """
    from edge.egress.entries import describe_owner, record_policy
    from edge.egress.log import open_log
    from fl.policy import _history, reloading, signatures
    from fl.system._file_errors import writing

    state = home_of(home)
    if not reason.strip():
        raise ConfigError("the decision needs a reason, which is recorded in the egress log", hint=_history.OPEN)
    if not (version := reloading._lost_version(state.policy)):
        raise ConfigError(f"the site in {state.path} has not lost a policy", hint="see fl site policy check")
    if not state.policy.exists() and signatures.pinned_key(state.policy):
        raise ConfigError("this site requires a signed policy", hint=f"restore {state.policy} and its signature")
    with open_log(state.egress) as log:
        record_policy(state, log)
        entry = {"file": state.policy.name, "sha256": log.summary.policies.get(state.policy.name, ""), "text": ""}
        log.append("policy", entry | {"lost_version": version} | describe_owner(reason), refusals={})
    with writing(state.path):
        for name in _history.MARKERS.values():
            for directory in (state.secagg, state.path):
                (directory / name).unlink(missing_ok=True)
    console.say(f"the site now works without its version {version} policy; see what it allows: fl site policy check")


@policy.command()
def sign(
    file: Annotated[Path, typer.Argument(help="The policy file, or datasets.toml.")],
    key: Annotated[Path, typer.Option(help="The owner's private key, created with fl site key.")],
    password_file: PasswordFile = None,
) -> None:
    """Sign a policy or datasets file, for a site that requires it.

    Copy the public key to HOME/keys/policy.pub at the site. The site then refuses all work without a valid signature.
    """
    from edge import datasets, owner_files
    from fl.policy import loader

    signer = owner_files.read_key(key, password_file)
    is_datasets = file.name == datasets.FILE or "datasets" in read_toml(file)
    console.say(f"wrote {(datasets.sign if is_datasets else loader.sign)(file, signer)}")
