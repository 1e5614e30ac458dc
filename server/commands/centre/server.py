"""``fl server``: set up, show, back up and restore the centre; rotate the CA; test notifications."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, cast

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.config import unknown
from fl.errors import ConfigError, UnreachableError
from fl.secagg.identity import fingerprint
from fl.secagg.roster import iso
from fl.secagg.storage import read_public_key
from fl.system.files.disk import size_bytes
from fl.system.text import counted
from server.commands.access import login
from server.commands.centre.recovery import as_facts, print_confirmed_rollback, print_erasures, print_rollback
from server.commands.local_actions import open_actions, operator
from server.commands.options import Centre, administers
from server.commands.options import HomeOption as HomeOption
from server.home import choose
from server.registry.ca import TransportCA
from server.registry.registrar import Registrar, init_home
from server.registry.roster import Rosters
from server.settings.gateway import GatewayConfig
from server.settings.notify import DEFAULT_KINDS
from server.settings.server import EnrolmentConfig, ServerConfig

if TYPE_CHECKING:
    from server.backup import Journals

app = typer.Typer(help="Run and administer the centre.", no_args_is_help=True)
app.command()(login.login)
app.command()(login.logout)
app.command()(login.whoami)
_notify = typer.Typer(help="List or test the notification recipients.", no_args_is_help=True)
app.add_typer(_notify, name="notify")

JournalsOption = Annotated[
    str, typer.Option(help="The runs whose journals and checkpoints are included: all, unfinished or none.")
]
JOURNALS = ("none", "unfinished", "all")
APPROVALS = ("automatic", "operator")


def parse_journals(value: str) -> Journals:
    """Check the value of ``--journals``."""
    if value not in JOURNALS:
        raise unknown("value of --journals", value, JOURNALS)
    return cast("Journals", value)


@app.callback()
def server() -> None:
    """Run and administer the centre."""


@app.command()
def init(
    address: Annotated[
        list[str], typer.Option(metavar="HOST:PORT", help="The gateway's address as sites reach it; repeatable.")
    ],
    roster_authority: Annotated[
        str | None,
        typer.Option(
            help="Public half of an external roster signing key (fl server roster init): 64 hex digits, or a file."
        ),
    ] = None,
    roster_key_here: Annotated[
        bool,
        typer.Option(
            "--roster-key-here", help="Keep the roster signing key here; the centre could then add sites itself."
        ),
    ] = False,
    listen: Annotated[
        list[str] | None,
        typer.Option(metavar="HOST:PORT", help="The gateway's listen address. [dim]default: [::]:8443[/]"),
    ] = None,
    approval: Annotated[str, typer.Option(help="How new sites are approved: automatic or operator.")] = "operator",
    certificate_days: Annotated[float, typer.Option(help="Validity of site certificates.")] = 7.0,
    home: HomeOption = None,
) -> None:
    """Create the centre's state directory.

    It contains the certificate authority (CA), the store, the public roster key and server.toml.
    """
    where = choose(home)
    if approval not in APPROVALS:
        raise unknown("value of --approval", approval, APPROVALS)
    if (roster_authority is None) == (not roster_key_here):
        raise ConfigError(
            "either --roster-authority KEY or --roster-key-here is needed",
            hint="fl server roster init, on another machine, prints KEY; a centre with the key could add sites",
        )
    public = read_public_key(roster_authority) if roster_authority else None
    config = ServerConfig(
        addresses=tuple(address),
        enrolment=EnrolmentConfig(
            approval=cast(Literal["automatic", "operator"], approval), certificate_days=certificate_days
        ),
        gateway=GatewayConfig(listen=tuple(listen)) if listen else GatewayConfig(),
    )
    init_home(where, config, roster_authority=public)
    authority, public = TransportCA(where.ca).serving(), Rosters(where.secagg).authority
    console.say(f"wrote {where.path}; CA fingerprint {authority.fingerprint}")
    console.say(f"roster signing key {fingerprint(public)}; next: fl server site invite ID, or fl init fleet --help")
    if not listen:
        _warn_about_ports(config, where.config_file)


def _warn_about_ports(config: ServerConfig, config_file: Path) -> None:
    """Report the addresses that reach the gateway only through a load balancer or a forwarded port."""
    listen = config.gateway.listen
    ports = {address: int(address.rpartition(":")[2]) for address in (*config.addresses, *listen)}
    if others := [address for address in config.addresses if ports[address] not in map(ports.get, listen)]:
        wanted = json.dumps(sorted({f"[::]:{ports[address]}" for address in config.addresses}))
        console.warn(
            f"sites will connect to {', '.join(others)}, but the gateway listens on {', '.join(listen)}; "
            f"unless a load balancer forwards the port, set gateway.listen = {wanted} in {config_file}"
        )


@app.command()
@administers
def show(centre: Centre = Centre(), as_json: AsJson = False) -> None:
    """Show the centre's addresses, CA, roster and site counts."""
    with centre.site_admin() as admin:
        facts = admin.settings()
    *successors, serving = facts["authorities"]
    expires = facts["roster_expires"]
    rows = [
        ("gateway", ", ".join(facts["addresses"])),
        ("approval", facts["approval"]),
        ("sites", ", ".join(f"{number} {state}" for state, number in sorted(facts["sites"].items())) or "none yet"),
        ("CA", f"{serving['number']}, until {serving['expires']}"),
        ("", serving["fingerprint"]),
        *(
            ("successor", f"{authority['number']}, signs the gateway's certificate from {authority['serves_from']}")
            for authority in successors
        ),
        ("roster", f"version {facts['roster_version']}, until {expires}" if expires else "not signed yet"),
        ("", fingerprint(bytes.fromhex(facts["roster_authority"]))),
    ]
    if facts["roster_needs_signature"]:
        rows.append(("draft", "must be signed with fl server roster sign"))
    if pending := facts.get("unconfirmed_restore"):
        rows.append(("restore", f"from the backup of {pending['backup']}; run fl server confirm"))
    print_rows(facts, ["", ""], rows, as_json=as_json)


@app.command("rotate-ca")
def rotate_ca(
    at_once: Annotated[
        bool,
        typer.Option("--immediately", help="Distrust the old CA immediately; every site must enrol again."),
    ] = False,
    home: HomeOption = None,
) -> None:
    """Rotate the certificate authority (CA).

    Sites receive the new CA when they renew their certificates, so none has to enrol again.
    """
    with open_actions(home) as (actions, actor):
        new_ca = actions.server.rotate_authority(actor, at_once=at_once)
        records = actions.registrar.registry.all()
    console.say(f"created CA {new_ca.number}: {new_ca.fingerprint}")
    if at_once:
        sites = [record.site for record in records if record.state in ("active", "quarantined")]
        console.say(f"{counted(len(sites), 'site has', 'sites have')} to join again: fl server site rejoin ID")
    else:
        console.say(f"it signs the gateway's certificate from {iso(new_ca.serves_from_s)}; the old CA is then deleted")
    console.say("create a backup now, because earlier ones lack the new CA: fl server backup FILE")


@app.command("check-upgrade")
def check_upgrade(home: HomeOption = None, as_json: AsJson = False) -> int:
    """List what this release will change for stored runs and pipelines.

    Run it from the new release before that starts. It changes nothing, so the centre may keep running.
    Exits with status 2 if something would stop.
    """
    from fl.commands.upgrade_findings import print_findings
    from server import upgrade_preview

    return print_findings(upgrade_preview.findings(choose(home)), as_json=as_json)


@app.command()
def backup(
    file: Annotated[Path, typer.Argument(help="Output file; must not exist. Contains private keys (0600).")],
    home: HomeOption = None,
    as_json: AsJson = False,
    journals: JournalsOption = "all",
    keep: Annotated[
        int | None,
        typer.Option(
            "--keep-last",
            min=1,
            metavar="N",
            help="Keep N of the directory's fedfleet-*.backup, or as many as fit; always the last complete one.",
        ),
    ] = None,
) -> None:
    """Back up the whole centre: its store, keys, runs and models.

    Writes one file, whether or not the centre is running. A file named fedfleet-*.backup is a scheduled backup, which
    the centre replaces when a model in it is erased.
    """
    from server.backup import scheduled
    from server.store.audit import Actor

    where = choose(home)
    actor = Actor(who=operator(), via="cli")
    listed = scheduled.take(where, file, actor, journals=parse_journals(journals), keep=keep)
    included = [journal.name for journal in listed if journal.is_included]
    if as_json:
        console.print_json({"file": str(file), "journals": [journal.name for journal in listed], "included": included})
        return
    console.say(f"wrote {file}, {console.human_bytes(size_bytes(file))}; protect it like a private key")
    if missing := len(listed) - len(included):
        console.say(f"journals are not included ({missing}): omit --journals, or copy {where.runs} too")


@app.command()
def restore(
    file: Annotated[Path, typer.Argument(help="A backup, written by fl server backup.")],
    home: HomeOption = None,
    as_json: AsJson = False,
    suspend: Annotated[
        bool, typer.Option("--suspend", help="Suspend sites, users and runs until fl server confirm; the default.")
    ] = False,
    is_confirmed: Annotated[
        bool, typer.Option("--confirm", help="Suspend nothing, because nothing was revoked after the backup.")
    ] = False,
    old_homes: Annotated[
        list[Path] | None,
        typer.Option("--old-home", metavar="DIR", help="A surviving state directory, whose erasures are repeated."),
    ] = None,
) -> None:
    """Restore the centre from a backup.

    The state directory must be empty or not exist. No stored credential works until fl server confirm, unless you pass
    --confirm. Models that are known to have been erased since the backup are erased again.
    """
    from server import backup as backups
    from server.actions import recovery
    from server.store.audit import Actor

    if suspend and is_confirmed:
        raise ConfigError("--suspend and --confirm exclude each other")
    where = choose(home)
    backup_s = backups.read(file)["at_s"]
    actor = Actor(who=operator(), via="cli")
    restored = recovery.restore(file, where, actor, suspend=not is_confirmed, old_homes=old_homes or ())
    listed = restored.journals
    included = [journal.name for journal in listed if journal.is_included]
    with open_actions(home) as (actions, _):
        pending = recovery.unconfirmed(actions.registrar.registry, where)
        if not as_json:
            console.say(f"restored {where.path} from {file}")
            print_erasures(restored)
        if pending is None:
            print_confirmed_rollback(actions.registrar, backup_s)
        elif not as_json:
            print_rollback(pending, actions.registrar)
    if as_json:
        facts = {"home": str(where.path), "journals": [journal.name for journal in listed], "included": included}
        outcome = {"erased_models": restored.erased_models, "suspended": pending is not None}
        console.print_json({**facts, **outcome, **(as_facts(pending) if pending else {})})
        return
    if missing := len(listed) - len(included):
        console.say(f"journals are not included ({missing}): copy them to {where.runs}")
    console.say("next: fl server up" + (", then fl server confirm" if pending else ""))


@app.command()
def confirm(
    revoke: Annotated[
        list[str] | None,
        typer.Option("--revoke-site", metavar="SITE", help="Revoke this site instead of releasing it; repeatable."),
    ] = None,
    quarantine: Annotated[
        list[str] | None, typer.Option(metavar="SITE", help="Keep this site in quarantine; repeatable.")
    ] = None,
    disable: Annotated[
        list[str] | None, typer.Option(metavar="USER", help="Keep this user disabled; repeatable.")
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Release all others without a prompt.")] = False,
    home: HomeOption = None,
) -> None:
    """Confirm the sites and users after a restore.

    Lists what the restore has suspended. Name everything that was revoked after the backup; the rest gets its access
    back, and the runs resume.
    """
    from server.actions import recovery

    with open_actions(home) as (actions, actor):
        if not yes and (pending := recovery.unconfirmed(actions.registrar.registry, actions.home)):
            print_rollback(pending, actions.registrar)
            if not sys.stdin.isatty():
                raise ConfigError(
                    "the restore is not confirmed yet",
                    hint="add --yes, and --revoke-site SITE or --disable USER for each revocation after the backup",
                )
            typer.confirm("Restore the access of all that the options do not name?", abort=True, err=True)
        lines = recovery.confirm(
            actions, actor, revoke=revoke or (), quarantine=quarantine or (), disable=disable or ()
        )
    for line in ("the restore is confirmed", *lines):
        console.say(line)


@app.command("revocations")
def _revocations(
    file: Annotated[Path, typer.Argument(help="The backup that will be restored.")],
    home: HomeOption = None,
    as_json: AsJson = False,
) -> None:
    """Export what was revoked since a backup.

    Prints a shell script for the release that restores the backup. Run it once the restored centre has started: it
    repeats the revocations, and then confirms the restore.
    """
    from server.actions import revocations

    with contextlib.closing(Registrar(choose(home))) as centre:
        found = revocations.since(file, centre)
    if as_json:
        console.print_json(dataclasses.asdict(found))
    else:
        sys.stdout.write(found.script())
    for note in found.manual:
        console.warn(note)


@_notify.command("list")
def list_recipients(home: HomeOption = None, as_json: AsJson = False) -> None:
    """List the recipients, with their undelivered notifications."""
    from server.notifications import delivery_status

    rows = delivery_status.recipients(choose(home), is_trial=False)
    kinds = {row.name: "default" if set(row.about) == set(DEFAULT_KINDS) else ", ".join(row.about) for row in rows}
    cells = [[row.name, row.to, kinds[row.name], str(row.waiting), row.answer] for row in rows]
    columns = ["name", "to", "about", "pending", "last response"]
    print_rows([dataclasses.asdict(row) for row in rows], columns, cells, as_json=as_json)


@_notify.command("test")
def notify_recipients(home: HomeOption = None, as_json: AsJson = False) -> None:
    """Send each recipient a test notification, and show the response."""
    from server.notifications import delivery_status

    rows = delivery_status.recipients(choose(home), is_trial=True)
    cells = [[row.name, row.to, row.answer] for row in rows]
    print_rows([dataclasses.asdict(row) for row in rows], ["name", "to", "response"], cells, as_json=as_json)
    if missed := [row.name for row in rows if not row.is_told]:
        raise UnreachableError(
            f"could not deliver the test notification to {', '.join(missed)}", hint="check [[notify]] in server.toml"
        )


def age(seconds: float | None) -> str:
    """Format a Unix time as an age, such as ``5 s ago``."""
    return "never" if seconds is None else f"{console.human_seconds(max(0.0, time.time() - seconds))} ago"
