"""The ``fl fleet`` commands other than rollouts: remove, logs, doctor, trust and inventory, and shared options."""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.errors import InputError, SitesError, UnreachableError
from fl.system.text import counted, join_names

if TYPE_CHECKING:
    from edge.fleet.commands.session import Session
    from edge.fleet.config.site_config import Site
    from edge.fleet.connections import Answer

app = typer.Typer()

File = Annotated[Path, typer.Argument(metavar="FLEET.yaml", help="The fleet file.")]
Home = Annotated[Path | None, typer.Option(help="State directory for fleets. [dim]default: .fedfleet/fleet[/]")]
Names = Annotated[list[str] | None, typer.Option("--site", metavar="ID", help="Only this site; may be repeated.")]
Labels = Annotated[
    list[str] | None, typer.Option("--label", metavar="KEY=VALUE", help="Only sites with this label; may be repeated.")
]
Parallel = Annotated[int, typer.Option("--jobs", min=1, max=500, help="Number of sites to work on at once.")]


def open_session(file: Path, home: Path | None, names: Any = (), labels: Any = ()) -> Session:
    """Open a fleet file. The import is deferred to keep ``fl --help`` fast."""
    from edge.fleet.commands.session import open_fleet

    with console.busy(f"reading {file}"):
        return open_fleet(file, home=home, names=names or (), labels=labels or ())


@app.command()
def remove(
    file: File,
    names: Names = None,
    labels: Labels = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    parallel: Parallel = 20,
    home: Home = None,
    as_json: AsJson = False,
) -> None:
    """Uninstall everything that the fleet installed on hosts.

    Removes the Helm release, the site's keys, the cluster and the fleet's files. The site's data is kept.
    """
    session = open_session(file, home, names, labels)
    if not yes:
        listed = join_names([site.id for site in session.sites])
        typer.confirm(f"Remove {listed}, with their keys?", abort=True, err=True)
    with session.store.lock:
        answers = _remove_sites(session, parallel)
    if as_json:
        console.print_json([{"site": result.site, "ok": result.ok, "error": result.error} for result in answers])
    for answer in answers:
        for note in answer.notes:
            console.say(f"{answer.site}: {note}")
        if answer.ok and not as_json:
            console.say(f"{answer.site}: removed; at the centre: fl server site revoke {answer.site}")
    _raise_for_failures(answers)


@app.command()
def logs(
    file: File,
    out: Annotated[Path, typer.Option(help="Output directory; one subdirectory per site.")] = Path("fleet-logs"),
    names: Names = None,
    labels: Labels = None,
    since: Annotated[str, typer.Option(help="Maximum age of log lines, such as 30m or 24h.")] = "24h",
    lines: Annotated[int, typer.Option(min=1, max=100_000, help="Maximum lines per log.")] = 5000,
    parallel: Parallel = 20,
    home: Home = None,
) -> None:
    """Collect pod logs, events and cluster logs from sites."""
    session = open_session(file, home, names, labels)
    answers = run_on_sites(session, "collect", parallel, {"since": since, "lines": lines})
    for answer in answers:
        if answer.ok:
            folder = out / answer.site
            folder.mkdir(parents=True, exist_ok=True)
            for name, text in answer.result.items():
                (folder / name).write_text(text + "\n", encoding="utf-8")
            console.say(f"{answer.site}: {counted(len(answer.result), 'file')} in {folder}")
    _raise_for_failures(answers)


@app.command()
def doctor(
    file: File,
    names: Names = None,
    labels: Labels = None,
    parallel: Parallel = 50,
    home: Home = None,
    as_json: AsJson = False,
) -> None:
    """Diagnose problems on the hosts and suggest fixes.

    Checks the connection to the gateway (proxy, TLS inspection), routes, firewall, clock, disk, memory, GPUs and
    certificates.
    """
    from edge.fleet.centre import CentreCommand
    from edge.fleet.doctor import findings

    session = open_session(file, home, names, labels)
    session.check_proxy_credentials()
    try:
        arguments = {"authorities": CentreCommand(session.fleet.centre).authorities()}
    except UnreachableError as error:
        console.say(f"the gateway's certificate is not verified: {error.message}")
        arguments = {}
    session.warn_of_versions()
    answers = run_on_sites(session, "examine", parallel, arguments, executes=False)
    now = datetime.datetime.now(datetime.UTC)
    found = {
        answer.site: findings(
            session.fleet,
            session.wanted[answer.site].site,
            answer.result,
            now=now,
            desired=session.wanted[answer.site],
            architectures=session.wanted[answer.site].architectures,
        )
        for answer in answers
        if answer.ok
    }
    facts: dict[str, Any] = {
        name: [dataclasses.asdict(finding) for finding in site_findings] for name, site_findings in found.items()
    }
    facts |= {
        answer.site: [{"check": "ssh", "level": "problem", "words": answer.error}]
        for answer in answers
        if not answer.ok
    }
    rows = [
        (name, finding.check, finding.level, finding.words, finding.command)
        for name, site_findings in found.items()
        for finding in site_findings
    ]
    rows += [(answer.site, "ssh", "problem", answer.error, "") for answer in answers if not answer.ok]
    print_rows(facts, ["site", "check", "", "found", "fix"], rows, as_json=as_json)
    with_problems = {name for name, _, level, _, _ in rows if level == "problem"}
    if with_problems:
        raise SitesError(
            f"{len(with_problems)} of {len(answers)} sites have a problem: {', '.join(sorted(with_problems)[:5])}"
        )


@app.command()
def trust(
    file: File,
    names: Names = None,
    labels: Labels = None,
    fingerprint: Annotated[
        str | None, typer.Option(help="Expected fingerprint; if it matches, pin without a prompt.")
    ] = None,
    home: Home = None,
) -> None:
    """Verify SSH host keys and pin them in known_hosts."""
    from edge.fleet import trust as keys

    session = open_session(file, home, names, labels)
    if fingerprint is not None and len(session.sites) != 1:
        raise InputError("--fingerprint applies to one site only", hint="add --site ID")
    for site in session.sites:
        shown, known = keys.scan(site), keys.pinned(site)
        if {key.key for key in known} and {key.key for key in known} <= {key.key for key in shown}:
            console.say(f"{site.id}: {known[0].fingerprint} is pinned")
            continue
        if known:
            console.say(f"{site.id} presents CHANGED host keys: a reinstalled host, or a man-in-the-middle attack")
        if fingerprint is not None:
            if fingerprint not in {key.fingerprint for key in shown}:
                raise InputError(f"{site.id} presents {shown[0].fingerprint}, not {fingerprint}")
        else:
            console.say(f"{site.id} ({site.host}) presents {shown[0].kind} {shown[0].fingerprint}")
            typer.confirm(
                "Does this match ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub on the host?", abort=True, err=True
            )
        keys.pin(site, shown)
        console.say(f"{site.id}: pinned in {site.ssh.known_hosts}")


@app.command()
def inventory(
    file: File,
    names: Names = None,
    labels: Labels = None,
    out: Annotated[Path, typer.Option(help="File to write.")] = Path("inventory.py"),
    home: Home = None,
) -> None:
    """Write an inventory for use with plain pyinfra.

    Run it with pyinfra inventory.py deploy.py, where deploy.py calls deploys from edge.fleet.deploys.
    """
    from edge.fleet.inventory import inventory_text, write_ssh_config
    from fl.system.files import write_atomic

    session = open_session(file, home, names, labels)
    existing = out.read_bytes() if out.is_file() else b""
    if existing and not existing.startswith(b'"""Inventory of the fleet '):
        raise InputError(f"{out} exists and is not a generated inventory", hint="move it away, or name another file")
    config = write_ssh_config(session.fleet, session.store.directory)
    write_atomic(out, inventory_text(session.fleet, session.wanted, config), mode=0o600)
    console.say(f"wrote {out} with {counted(len(session.wanted), 'host')}")


def run_on_sites(
    session: Session, do: str, parallel: int, arguments: Mapping[str, Any] | None = None, *, executes: bool = True
) -> list[Answer]:
    """Run a worker action at all selected sites, showing progress. Return the results in fleet file order."""
    found: dict[str, Answer] = {}
    total, failed = len(session.wanted), 0
    with (
        console.busy(f"connecting to {counted(total, 'host')}") as progress,
        session.connect(executes=executes) as connections,
    ):
        for answer in connections.each(session.wanted, do, parallel=parallel, arguments=lambda name: arguments or {}):
            found[answer.site] = answer
            failed += not answer.ok
            progress(f"{len(found)} of {total} hosts" + (f", {failed} failed" if failed else ""))
    return [found[site.id] for site in session.sites]


def _remove_sites(session: Session, parallel: int) -> list[Answer]:
    """Remove the selected sites. A shared host's cluster and files go with its first site, which is therefore last."""
    first_on_host: dict[object, Site] = {}
    owners = {}
    for site in sorted(session.fleet.sites, key=lambda site: site.distro == "existing"):
        first = first_on_host.setdefault((site.host, site.ssh.port, site.ssh.jump), site)
        if site.namespace != first.namespace:
            owners[site.id] = first.id
    answers = []
    if guests := {name: desired for name, desired in session.wanted.items() if name in owners}:
        answers += run_on_sites(dataclasses.replace(session, wanted=guests), "remove", parallel, {"keeps_host": True})
    excluded = {*guests, *(owners[answer.site] for answer in answers if not answer.ok)}
    if others := {name: desired for name, desired in session.wanted.items() if name not in excluded}:
        answers += run_on_sites(dataclasses.replace(session, wanted=others), "remove", parallel)
    return answers


def _raise_for_failures(answers: list[Any]) -> None:
    failures = [answer for answer in answers if not answer.ok]
    if len(failures) == len(answers) and all(answer.kind == "unreachable" for answer in failures):
        raise UnreachableError(f"{failures[0].site}: {failures[0].error}")
    if failures:
        raise SitesError(f"{len(failures)} of {len(answers)} sites failed: {failures[0].site}: {failures[0].error}")
