"""``fl server site``: invite, approve, list, quarantine, revoke, label, rename and re-enrol sites."""

from __future__ import annotations

import dataclasses
import json
import math
import os
import shlex
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.config.names import printable
from fl.errors import ConfigError, StorageError
from fl.link.report import from_json
from fl.link.token import JoinToken
from fl.secagg.identity import fingerprint
from fl.secagg.roster import iso
from fl.system.files import write_atomic
from server.commands import completion
from server.commands.centre.server import age
from server.commands.options import Centre, TokenOut, administers
from server.registry import enrolment
from server.registry.sites import SiteRecord

if TYPE_CHECKING:
    from server.commands.invitation import Invitations
    from server.views.site.fleet import SiteRow
    from server.views.site.site_errors import SiteError

app = typer.Typer(help="Invite, approve, list and revoke the centre's sites.", no_args_is_help=True)

Site = Annotated[str, typer.Argument(metavar="ID", help="The site's id.", autocompletion=completion.sites)]
Reason = Annotated[str, typer.Option(help="The reason, which is shown to the site's owner.")]
Hours = Annotated[float | None, typer.Option(help="Validity of the join token. [dim]default: enrolment.token_hours[/]")]
_MoreSites = Annotated[list[str] | None, typer.Argument(metavar="[ID]...", help="Further sites, with --cluster.")]
_Out = Annotated[
    Path | None,
    typer.Option(help="File for the token (mode 0600) instead of stdout; with --cluster, the parent directory."),
]
_Cluster = Annotated[
    str | None,
    typer.Option(
        metavar="KIND",
        help="Write an invitation for k3s, microk8s, kubernetes, openshift, docker, podman, or none (a host).",
    ),
]
_Values = Annotated[
    list[Path] | None, typer.Option(metavar="FILE", help="Chart values with the invitation's images; repeatable.")
]
_Namespace = Annotated[
    str | None, typer.Option(help="The invitation's namespace; {site} stands for the id. [dim]default: fl-system[/]")
]


@app.command()
@administers
def invite(
    site: Site,
    hours: Hours = None,
    out: _Out = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    *,
    more: _MoreSites = None,
    cluster: _Cluster = None,
    values: _Values = None,
    namespace: _Namespace = None,
) -> None:
    """Invite a new site and print its single-use join token.

    With --cluster, write the directory invitation-ID instead: the token, the Helm chart or a Compose file, and the
    site's commands.
    """
    sites = [site, *(more or ())]
    _invite(centre, sites, hours, out, cluster, values or [], namespace, is_rejoining=False, as_json=as_json)


@app.command()
@administers
def rejoin(
    site: Site,
    hours: Hours = None,
    out: _Out = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    *,
    more: _MoreSites = None,
    cluster: _Cluster = None,
    values: _Values = None,
    namespace: _Namespace = None,
) -> None:
    """Issue a new join token for an existing site.

    Use it if the site lost its keys, was offline until its certificate expired, or was revoked, or if its invitation
    expired unused.
    """
    sites = [site, *(more or ())]
    _invite(centre, sites, hours, out, cluster, values or [], namespace, is_rejoining=True, as_json=as_json)
    if not as_json:
        console.say("the site keeps its policy and privacy ledger only if it joins with its existing state directory")


def _invite(
    centre: Centre,
    sites: list[str],
    hours: float | None,
    out: Path | None,
    cluster: str | None,
    values: list[Path],
    namespace: str | None,
    *,
    is_rejoining: bool,
    as_json: bool,
) -> None:
    if hours is not None and not math.isfinite(hours):
        raise ConfigError(f"--hours is {hours}", hint="give a number, such as 24")
    if cluster is not None:
        from server.commands.invitation import Invitations

        invitations = Invitations(
            sites,
            kind=cluster,
            value_files=values,
            namespace=namespace,
            parent=out or Path(),
            is_rejoining=is_rejoining,
        )
        _write_invitations(centre, invitations, hours, as_json)
        return
    if len(sites) > 1 or values or namespace is not None:
        raise ConfigError("several sites, --values and --namespace need --cluster", hint="add --cluster KIND")
    _check_token_file(out)
    with centre.site_admin() as admin:
        create_token = admin.reinvite if is_rejoining else admin.invite
        _output_token(create_token(sites[0], hours), out, as_json)
    if not as_json:
        command = f"fl server site rejoin {sites[0]} --cluster KIND"
        console.say(f"for Kubernetes, Docker or Podman, replace this token with an invitation: {command}")


def _write_invitations(centre: Centre, invitations: Invitations, hours: float | None, as_json: bool) -> None:
    if hours is not None and not 0 < hours <= 720:
        raise ConfigError(f"--hours is {hours:g}", hint="give more than 0 and at most 720")
    facts = []
    with centre.site_admin() as admin:
        invitations.check_against(admin.site_ids())
        create_token = admin.reinvite if invitations.is_rejoining else admin.invite
        for site in invitations.sites:
            token = invitations.write(site, lambda site: create_token(site, hours))
            directory = str(invitations.directory(site))
            facts.append(_token_facts(token) | {"directory": directory})
            console.say(f"invitation for {site}: works once, until {iso(token.expires_s)}; gateway {token.gateways[0]}")
            if not as_json:
                console.out.print(directory, markup=False, emoji=False, soft_wrap=True)
    for warning in invitations.warnings(token.gateways):
        console.warn(warning)
    if as_json:
        console.print_json(facts)
        return
    console.say(f"CA fingerprint {token.fingerprint}")
    console.say(f"roster signing key {fingerprint(token.roster_authority)}")
    console.say("send each directory as you would a password; the site's owner follows its README.txt")
    console.say("then, with the owner's fingerprint: fl server site approve ID --fingerprint FINGERPRINT")


@app.command()
@administers
def rename(
    site: Site,
    new: Annotated[str, typer.Argument(metavar="NEW", help="The new id.")],
    out: TokenOut = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Change a site's id.

    Its history is kept. The site must enrol again with the join token that this command prints.
    """
    _check_token_file(out)
    with centre.site_admin() as admin:
        token, lines = admin.rename(site, new)
        _print_lines(f"{site} is now {new}, and cannot connect until it joins again", lines)
        _output_token(token, out, as_json)


@app.command()
@administers
def approve(
    site: Annotated[
        str | None,
        typer.Argument(
            metavar="ID", help="The site's id; omit it to list pending sites.", autocompletion=completion.sites
        ),
    ] = None,
    fingerprint: Annotated[
        str | None, typer.Option(help="The fingerprint from the site's owner; approves without a prompt if it matches.")
    ] = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Approve a pending site, or list pending sites.

    Approve only if the fingerprint matches the one that the site's owner sees.
    """
    with centre.site_admin() as admin:
        if site is None:
            _list_waiting(admin.waiting(), as_json)
        else:
            confirmed = fingerprint or _confirmed_fingerprint(site, admin.waiting())
            lines = admin.approve(site, confirmed or "none")  # the centre explains why the site is not pending
            _print_lines(f"{site} is approved", lines)


@app.command()
@administers
def reject(site: Site, reason: Reason, centre: Centre = Centre()) -> None:
    """Reject a pending site; its token cannot be used again."""
    with centre.site_admin() as admin:
        admin.refuse(site, reason)
    console.say(f"{site} is rejected; its token cannot be used again")


def _list_waiting(known: list[enrolment.WaitingSite], as_json: bool) -> None:
    rows = [(request.site, request.fingerprint, age(request.asked_s), request.version) for request in known]
    facts = [dataclasses.asdict(request) for request in known]
    print_rows(facts, ["site", "fingerprint", "requested", "version"], rows, as_json=as_json)


def _confirmed_fingerprint(site: str, known: list[enrolment.WaitingSite]) -> str:
    """Return a pending site's fingerprint after the operator confirms that the owner sees the same one."""
    shown = next((request.fingerprint for request in known if request.site == site), "")
    if shown and not sys.stdin.isatty():
        raise ConfigError(
            f"approving {site} needs the fingerprint that its owner sees",
            hint=f"ask the owner, then run fl server site approve {site} --fingerprint FINGERPRINT",
        )
    if shown:
        console.say(f"{site} requests approval with fingerprint {printable(shown)}")
        typer.confirm("Does the site's owner see the same fingerprint?", abort=True, err=True)
    return shown


@app.command("list")
@administers
def list_sites(centre: Centre = Centre(), as_json: AsJson = False) -> None:
    """List sites with their condition, certificate and traffic."""
    with centre.site_admin() as admin:
        pairs = [(site.record, site.row) for site in admin.registered_sites()]
    rows = [
        (
            record.site,
            "pending approval" if record.waiting else record.state,
            age(record.seen_s),
            _days_left(record),
            record.release,
            _policy(row),
            console.human_bytes(record.up_bytes),
            console.human_bytes(record.down_bytes),
            printable("; ".join((row.words, *row.notes))),
        )
        for record, row in pairs
    ]
    columns = ["site", "state", "seen", "certificate", "release", "policy", "up", "down", "condition"]
    print_rows([_facts(record, row) for record, row in pairs], columns, rows, as_json=as_json)


@app.command()
@administers
def show(site: Site, centre: Centre = Centre(), as_json: AsJson = False) -> None:
    """Show a site's condition, errors, fingerprint and history."""
    with centre.site_admin() as admin:
        found = admin.registered_site(site)
    record = found.record
    row = found.row
    if as_json:
        history = [{"at": iso(at_s), "what": what, "words": detail} for at_s, what, detail in found.events]
        errors = [dataclasses.asdict(error) for error in found.errors]
        console.print_json({**_facts(record, row), "report": record.report, "errors": errors, "events": history})
        return
    datasets = [dataset.name for dataset in from_json(json.dumps(record.report)).datasets or ()]
    state = record.state + (f": {record.reason}" if record.reason else "")
    console.print_table(
        ["", ""],
        [
            ("site", record.site),
            ("state", f"{state}, pending approval" if record.waiting else state),
            ("condition", printable(row.words)),
            *(("warning", printable(note)) for note in row.notes),
            *([("action", row.advice)] if row.advice else []),
            ("keys", record.fingerprint or "none yet"),
            ("certificate", _days_left(record)),
            ("node", str(record.node_id) if record.node_id else "not registered"),
            ("seen", age(record.seen_s)),
            ("release", record.release),
            ("policy", _policy(row)),
            *([("datasets", ", ".join(datasets))] if datasets else []),
            ("sent", f"{console.human_bytes(record.up_bytes)} in {record.calls} calls"),
            ("received", console.human_bytes(record.down_bytes)),
        ],
        prose=True,
    )
    if found.errors:
        console.print_table(["error", "count", "last", "reason", "action"], map(_error_row, found.errors), prose=True)
    console.print_table(["time", "event", ""], [(iso(at_s), what, detail) for at_s, what, detail in found.events])


def _policy(row: SiteRow) -> str:
    return {True: "any code", False: "allowed code", None: "unknown"}[row.runs_any_code]


def _error_row(error: SiteError) -> tuple[str, ...]:
    last = [iso(error.last_s)] if error.last_s else []
    last += [f"{error.run} round {error.round}"] if error.run else []
    return error.kind, str(error.count), ", ".join(last), printable(error.reason), error.advice


@app.command()
@administers
def label(
    site: Site,
    labels: Annotated[list[str], typer.Argument(metavar="KEY=VALUE", help="A label; an empty value removes it.")],
    centre: Centre = Centre(),
) -> None:
    """Set or remove a site's labels.

    fl run start --label KEY=VALUE selects sites by label.
    """
    changes: dict[str, str | None] = {}
    for text in labels:
        key, equals, value = text.partition("=")
        if not key or not equals:
            raise ConfigError(f"{text[:80]} is not a valid label", hint=f"fl server site label {site} region=north")
        changes[key] = value or None
    with centre.site_admin() as admin:
        admin.label(site, changes)
    console.say(f"{site} is labelled {', '.join(labels)}")


@app.command()
@administers
def quarantine(site: Site, reason: Reason = "", centre: Centre = Centre()) -> None:
    """Quarantine a site until fl server site release.

    From its next message on, a quarantined site receives no work, but it stays connected.
    """
    with centre.site_admin() as admin:
        _print_lines(f"{site} is in quarantine", admin.quarantine(site, reason))


@app.command()
@administers
def release(site: Site, centre: Centre = Centre()) -> None:
    """Release a site from quarantine."""
    with centre.site_admin() as admin:
        _print_lines(f"{site} is active again", admin.end_quarantine(site))


@app.command()
@administers
def revoke(site: Site, reason: Reason = "", centre: Centre = Centre()) -> None:
    """Revoke a site's access.

    Takes effect with its next message, even during a run. Its keys are never accepted again.
    """
    with centre.site_admin() as admin:
        _print_lines(f"{site} is revoked", admin.revoke(site, reason))


def _check_token_file(out: Path | None) -> None:
    """Refuse a file that cannot be written before the token exists, because a token cannot be retrieved again."""
    if out is None:
        return
    if not out.parent.is_dir():
        raise StorageError(f"no such directory: {out.parent}")
    if out.is_dir() or not os.access(out.parent, os.W_OK):
        raise StorageError(f"cannot write {out}", hint="give --out a file in a writable directory")


def _token_facts(token: JoinToken) -> dict[str, object]:
    return {
        "site": token.site,
        "token_id": token.id,
        "expires": iso(token.expires_s),
        "gateways": list(token.gateways),
        "authority": token.fingerprint,
        "roster_authority": token.roster_authority.hex(),
        "new_keys": token.new_keys,
    }


def _output_token(token: JoinToken, out: Path | None, as_json: bool) -> None:
    """Print a token, or write it into a file that only its owner can read."""
    line = token.encode()
    if out is not None:
        write_atomic(out, line + "\n", mode=0o600)
    if as_json:
        console.print_json(_token_facts(token) | ({} if out else {"token": line}))
        return
    console.say(f"join token for {token.site}: works once, until {iso(token.expires_s)}; gateway {token.gateways[0]}")
    console.say(f"CA fingerprint {token.fingerprint}")
    console.say(f"roster signing key {fingerprint(token.roster_authority)}")
    if out is None:
        console.say("send it as you would a password; at the site: fl site join -")
        console.out.print(line, markup=False, soft_wrap=True)
    else:
        command = f"fl site join @{shlex.quote(out.name)}"
        console.say(f"wrote {out}; send it as you would a password; at the site: {command}")


def _print_lines(what: str, lines: list[str]) -> None:
    for line in (what, *lines):
        console.say(line)


def _days_left(record: SiteRecord) -> str:
    if record.certificate_expires_s is None:
        return "none"
    left_s = record.certificate_expires_s - time.time()
    return f"{left_s / 86_400:.1f} days left" if left_s > 0 else f"expired {age(record.certificate_expires_s)}"


def _facts(record: SiteRecord, row: SiteRow) -> dict[str, object]:
    facts = dataclasses.asdict(record)
    del facts["report"]
    for key in ("created_s", "seen_s", "certificate_expires_s"):
        value = facts.pop(key)
        facts[key.removesuffix("_s")] = None if value is None else iso(value)
    facts["runs_any_code"] = row.runs_any_code
    facts["needs_upgrade"] = row.needs_upgrade
    return facts | {key: getattr(row, key) for key in ("condition", "level", "label", "words", "notes", "advice")}
