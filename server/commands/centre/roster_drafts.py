"""The ``fl server roster`` commands that work with a centre. The signing key never leaves this computer."""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands.options import PasswordFile
from fl.config.names import printable
from fl.errors import ConfigError, FLError
from fl.link.identity import PublicKeys
from fl.secagg.identity import fingerprint
from fl.secagg.roster import Roster, iso, parse_roster, sign_roster
from fl.secagg.roster_review import Change, read_record, record_file, review
from fl.secagg.storage import read_identity, read_roster_file
from fl.system.files import Lock, check_exists, write_atomic
from fl.system.text import counted
from server.commands.centre import roster_files as offline
from server.commands.options import Centre, ConnectedGroup, administers

app = ConnectedGroup(
    help="Sign and install the list of sites for secure aggregation.",
    no_args_is_help=True,
)


@app.command()
def sign(
    fingerprints: Annotated[
        list[str] | None,
        typer.Option("--fingerprint", metavar="ID=FINGERPRINT", help="A fingerprint from a site's owner; repeatable."),
    ] = None,
    revoke: Annotated[
        list[str] | None, typer.Option(metavar="ID", help="Confirm that this site leaves the roster; repeatable.")
    ] = None,
    key: offline.Key = offline.KEY,
    password_file: PasswordFile = None,
    days: Annotated[int, typer.Option(min=1, max=36_500, help="Validity period in days.")] = 365,
    centre: Centre = Centre(),
) -> None:
    """Review the centre's draft, then sign and install it.

    Asks you to confirm each difference from the last roster that this key signed, unless an option confirms it.
    Without differences, renews the roster.
    """
    expected = _parse_fingerprints(fingerprints or [])
    with centre.site_admin() as admin:
        state = admin.roster_state()
        if state.signs_here:
            raise ConfigError("this centre has the roster signing key, and signs each change itself", code="signs_here")
        signer = read_identity(key, "authority", offline.password(password_file))
        file = record_file(key)
        with Lock(file.with_name(f".{file.name}.lock"), hint="another command is signing with this key"):
            record = read_record(key, signer.public)
            roster, changes = review(
                parse_roster(state.draft.encode()),
                state.signed.encode(),
                record,
                authority=signer.public,
                now_s=int(time.time()),
                life_s=days * offline.DAY_S,
            )
            _describe_history(record, roster, file)
            actual = {site: _fingerprints(roster.key_of(site), state.keys.get(site, {})) for site in roster.active()}
            _check_options(actual, expected, revoke or [])
            _confirm(changes, actual, confirmed={*expected, *(revoke or [])})
            data = sign_roster(roster, signer)
            # The record comes first, because a centre that reports a failure may still have kept the signature.
            write_atomic(file, data)
        try:
            notes = admin.install_roster(data)
        except FLError:
            console.say(f"version {roster.version} is signed, but may not be installed; repeat this command")
            raise
    _print_installed(roster, notes)


@app.command()
def fetch(
    file: Annotated[Path, typer.Argument(help="Output file; must not exist.")], centre: Centre = Centre()
) -> None:
    """Download the draft, for a signing key on an offline computer."""
    if file.exists():
        raise ConfigError(f"{file} exists", hint="delete it, or choose another name")
    with centre.site_admin() as admin:
        draft = parse_roster(admin.roster_state().draft.encode())
    write_atomic(file, draft.body() + b"\n")
    console.say(
        f"wrote {file}; check its keys before you sign it: fl server roster show --roster {shlex.quote(str(file))}"
    )


@app.command()
@administers
def install(
    file: Annotated[Path, typer.Argument(help="The roster, signed by fl server roster sign-file.")],
    centre: Centre = Centre(),
) -> None:
    """Install a roster that was signed elsewhere.

    Sites receive it with their next request.
    """
    check_exists(file)
    data = read_roster_file(file)
    with centre.site_admin() as admin:
        notes = admin.install_roster(data)
    _print_installed(parse_roster(data), notes)


def _print_installed(roster: Roster, notes: list[str]) -> None:
    """Report an installed roster."""
    sites = counted(len(roster.active()), "site")
    console.say(f"the roster has version {roster.version}, {sites}, until {iso(roster.expires_s)}")
    for note in notes:
        console.say(note)


def _parse_fingerprints(options: list[str]) -> dict[str, str]:
    expected: dict[str, str] = {}
    for option in options:
        site, _, value = option.partition("=")
        if not site or not value:
            raise ConfigError(f"--fingerprint is {option[:120]!r}, must be ID=FINGERPRINT")
        if site in expected:
            raise ConfigError(f"--fingerprint names {printable(site, 80)} twice")
        expected[site] = value.strip().lower()
    return expected


def _describe_history(record: Roster | None, roster: Roster, file: Path) -> None:
    if record is None:
        console.say(f"{file} does not exist yet, so every site needs a confirmation")
    elif roster.version > record.version + 1:
        console.warn(
            f"the version jumps from {record.version} to {roster.version}: "
            "the centre was restored, or a copy of this key has signed"
        )


def _fingerprints(identity: bytes, other_keys: Mapping[str, str]) -> tuple[str, ...]:
    """Return the fingerprints that ``fl site join`` and ``fl site key`` print. Both cover the key to be signed."""
    try:
        keys = PublicKeys(bytes.fromhex(other_keys["transport"]), bytes.fromhex(other_keys["node"]), identity)
    except (KeyError, ValueError):
        return (fingerprint(identity),)
    return keys.fingerprint, fingerprint(identity)


def _check_options(actual: Mapping[str, tuple[str, ...]], expected: Mapping[str, str], revoked: list[str]) -> None:
    """Require every option to hold, also for an unchanged site, so that a script can be repeated."""
    for site, value in expected.items():
        if site not in actual:
            raise ConfigError(
                f"{printable(site, 80)} is not an approved site in the centre's draft; nothing was signed",
                hint="fl server site list",
                code="site_unknown",
            )
        if value not in actual[site]:
            raise ConfigError(
                f"the centre's keys of {site} do not have the fingerprint {printable(value, 40)}; nothing was signed",
                hint="check it with the site's owner; if it is right, the centre has other keys than the site",
                code="fingerprint_mismatch",
            )
    for site in revoked:
        if site in actual:
            raise ConfigError(
                f"{site} is still active in the centre's draft; nothing was signed",
                hint=f"fl server site revoke {site}",
                code="site_active",
            )


def _confirm(changes: list[Change], actual: Mapping[str, tuple[str, ...]], confirmed: set[str]) -> None:
    missing_options = []
    for change in changes:
        site = change.site
        console.say(f"{site} {change.kind.value}")
        if site in confirmed:
            continue
        if not sys.stdin.isatty():
            missing_options.append(f"--revoke {site}" if change.is_removal else f"--fingerprint {site}=FINGERPRINT")
            continue
        if change.is_removal:
            question = f"Remove {site} from the roster?"
        else:
            question = f"Does the owner of {site} see the fingerprint {actual[site][0]}?"
        if not typer.confirm(question, err=True):
            hint = "fl server whoami" if change.is_removal else f"to sign without it: fl server site revoke {site}"
            raise ConfigError(f"{site} is not confirmed; nothing was signed", hint=hint, code="unconfirmed")
    if missing_options:
        raise ConfigError(
            f"{counted(len(missing_options), 'change needs', 'changes need')} a confirmation; nothing was signed",
            hint=f"use a terminal, or check with the sites' owners and add {' '.join(missing_options[:10])}",
            code="unconfirmed",
        )
