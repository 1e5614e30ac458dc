"""The ``fl fleet`` commands. Those for rollouts are here: plan, apply, resume, pause, rollback, status and history.

The others are in the ``*_commands`` modules. ``session`` is one command's context, and ``live`` shows its progress.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import dataclasses
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from edge.fleet import skew
from edge.fleet.commands import image_commands
from edge.fleet.commands.bundle_commands import app as bundle_app
from edge.fleet.commands.maintenance_commands import File, Home, Labels, Names, Parallel, open_session, run_on_sites
from edge.fleet.commands.maintenance_commands import app as care_app
from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_result, print_rows
from fl.errors import InputError, RunError, SitesError, UnreachableError

if TYPE_CHECKING:
    from edge.fleet.commands.session import Session
    from edge.fleet.rollout.plan import SitePlan
    from edge.fleet.rollout.state import RolloutState

app = typer.Typer(help="Roll out, upgrade and maintain a fleet of sites.", no_args_is_help=True)
app.add_typer(bundle_app, name="bundle")

Force = Annotated[bool, typer.Option("--force", help="Ignore open rounds and maintenance windows.")]
_WithoutCentre = Annotated[
    bool, typer.Option("--without-centre", help="Do not contact the centre; skip the round and link checks.")
]

DIFFERENCES = 2
"""Exit status of a plan with differences."""


@app.callback()
def fleet() -> None:
    """Roll out, upgrade and maintain a fleet of sites."""


@app.command()
def plan(
    file: File,
    names: Names = None,
    labels: Labels = None,
    diff: Annotated[bool, typer.Option("--diff", help="Also show the Helm values diff and the commands.")] = False,
    parallel: Parallel = 100,
    home: Home = None,
    as_json: AsJson = False,
) -> None:
    """Show what apply would change at each site.

    Covers the host, cluster, images, Helm release, identity and policy. Exits with status 0 if there are no changes,
    2 if there are changes, 3 if apply would fail at a site, and 4 if no site could be queried.
    """
    session = open_session(file, home, names, labels)
    plans = _plans(session, parallel)
    print_result([site_plan.to_dict() for site_plan in plans], lambda: _print_plans(plans, diff=diff), as_json=as_json)
    session.warn_of_versions()
    _raise_unless_up_to_date(plans)


def _quoted(path: Path) -> str:
    return shlex.quote(str(path))


def _raise_unless_up_to_date(plans: list[SitePlan]) -> None:
    """End the command with a status other than 0, unless every site was queried and needs no change."""
    if rejected := [site_plan for site_plan in plans if site_plan.kind == "failed"]:
        first = rejected[0]
        raise SitesError(f"apply would fail at {len(rejected)} of {len(plans)} sites: {first.site}: {first.error}")
    if all(site_plan.error for site_plan in plans):
        raise UnreachableError(f"no site could be queried: {plans[0].site}: {plans[0].error}")
    if any(site_plan.is_changing for site_plan in plans):
        raise typer.Exit(DIFFERENCES)
    if any(site_plan.error for site_plan in plans):
        raise SitesError(
            f"{sum(bool(site_plan.error) for site_plan in plans)} of {len(plans)} sites could not be queried"
        )


@app.command()
def apply(
    file: File,
    names: Names = None,
    labels: Labels = None,
    force: Force = False,
    without_centre: _WithoutCentre = False,
    home: Home = None,
    as_json: AsJson = False,
    rejoin: Annotated[
        bool, typer.Option("--rejoin", help="Give each --site a new join token, even if it is enrolled or revoked.")
    ] = False,
) -> None:
    """Roll out the release in waves.

    An unhealthy wave stops the rollout and is rolled back. Unreachable sites are deferred, not failed: run resume
    when they are online again. A site whose certificate has expired gets a new join token.
    """
    from edge.fleet.rollout.state import begin

    if rejoin and (not names or without_centre):
        raise InputError(
            "--rejoin needs --site and the centre", hint=f"fl fleet apply {_quoted(file)} --site ID --rejoin"
        )
    session = open_session(file, home, names, labels)
    with session.store.lock:
        known = session.store.load()
        if known is not None and known.status in ("running", "paused"):
            raise InputError(
                f"rollout {known.id} of {known.version} is {_status_text(known, held=True)}",
                hint=f"continue it with fl fleet resume {_quoted(file)}, "
                f"or undo it with fl fleet rollback {_quoted(file)}",
            )
        session.store.unpause()
        state = begin(session.fleet, session.wanted, force=force)
        for name, site in state.sites.items():
            site.must_rejoin = rejoin and name in (names or ())
        if not as_json:
            _print_initial_policies(session)
        session.warn_of_versions()
        _run_rollout(session, state, file, "begin", as_json=as_json, without_centre=without_centre)


@app.command()
def resume(
    file: File, force: Force = False, without_centre: _WithoutCentre = False, home: Home = None, as_json: AsJson = False
) -> None:
    """Resume a paused or interrupted rollout.

    Also retries sites that were unreachable or waiting for approval.
    """
    session = open_session(file, home)
    with session.store.lock:
        state = _latest_rollout(session)
        if state.status in ("stopped", "rolled back") or (state.status == "completed" and not state.unfinished):
            raise InputError(
                f"rollout {state.id} is {state.status}", hint=f"fl fleet apply {_quoted(file)} starts a new one"
            )
        session = dataclasses.replace(
            open_session(file, home, tuple(state.sites)), store=session.store
        )  # keep the store that holds the lock
        changed = [name for name, desired in session.wanted.items() if desired.digest != state.digests.get(name)]
        if changed:
            raise InputError(
                f"the desired state of {changed[0]} has changed since rollout {state.id} started",
                hint="restore the fleet file and bundle, or undo the rollout with fl fleet rollback",
            )
        session.store.unpause()
        state.force = state.force or force
        state.reopen()
        _run_rollout(session, state, file, "resume", as_json=as_json, without_centre=without_centre)


@app.command()
def pause(file: File, home: Home = None) -> None:
    """Pause a running rollout after the sites in progress."""
    session = open_session(file, home)
    state = _latest_rollout(session)
    if state.status != "running":
        raise InputError(f"rollout {state.id} is {state.status}", hint=f"fl fleet status {_quoted(file)}")
    session.store.pause()
    console.say(f"rollout {state.id} pauses after the sites in progress; continue with fl fleet resume {_quoted(file)}")


@app.command()
def rollback(
    file: File,
    names: Names = None,
    labels: Labels = None,
    home: Home = None,
    as_json: AsJson = False,
) -> None:
    """Roll sites back to the release before the last rollout."""
    from edge.fleet.commands.live import live_progress
    from edge.fleet.rollout import Rollout
    from edge.fleet.rollout.audit_reporter import AuditReporter
    from edge.fleet.rollout.state import now

    session = open_session(file, home, names, labels)
    with session.store.lock:
        state = _latest_rollout(session)
        selected = [site.id for site in session.sites if site.id in state.sites]
        with (
            session.connect(executes=True, hold=[session.store.lock.fileno()]) as connections,
            live_progress(state) as (say, changed),
            contextlib.closing(AuditReporter(session.fleet.centre, say)) as reporter,
        ):
            rollout = Rollout(
                session.fleet, session.wanted, state, session.store, connections, None, say=say, changed=changed
            )
            done = rollout.roll_back(selected, parallel=max(wave.parallel for wave in state.waves))
            state.status, state.reason, state.ended = "rolled back", "fl fleet rollback", now()
            session.store.save(state)
            session.store.conclude(state)
            reporter.report(state, "rollback")
    _report(state, as_json=as_json)
    if not done:
        raise SitesError("not every site could be rolled back", hint=f"fl fleet status {_quoted(file)}")


@app.command()
def status(
    file: File,
    drift: Annotated[bool, typer.Option("--drift", help="Check the sites for configuration drift.")] = False,
    parallel: Parallel = 100,
    home: Home = None,
    as_json: AsJson = False,
) -> None:
    """Show the status of the latest rollout for each site."""
    from edge.fleet.commands.live import table

    session = open_session(file, home)
    state = session.store.load()
    is_abandoned = state is not None and state.status == "running" and not session.store.is_locked
    if is_abandoned:
        state = session.store.load()  # it may have ended just before the lock was tested
    text = "" if state is None else _status_text(state, held=is_abandoned)
    plans = _plans(session, parallel) if drift else []
    if as_json:
        facts = None if state is None else {**_to_json(state), "reason": state.reason, "words": text}
        console.print_json({"rollout": facts, "drift": [site_plan.to_dict() for site_plan in plans]})
    else:
        if state is None:
            console.say("nothing was rolled out yet")
        else:
            console.out.print(table(state))
            console.say(f"rollout {state.id} is {text}" + (f": {state.reason}" if state.reason else ""))
        if plans:
            _print_plans(plans, diff=False)
    if any(site_plan.is_changing for site_plan in plans):
        raise typer.Exit(DIFFERENCES)
    if not plans:
        return
    try:
        _raise_unless_up_to_date(plans)
    except (SitesError, UnreachableError) as error:
        console.report_error(error)  # on stderr, so that --json prints one document
        raise typer.Exit(error.exit_status) from None


@app.command()
def history(file: File, home: Home = None, as_json: AsJson = False) -> None:
    """List finished rollouts, newest first."""
    session = open_session(file, home)
    entries = list(session.store.history())[::-1]
    rows = [
        (entry["id"], entry["version"], entry["status"], ", ".join(f"{n} {s}" for s, n in entry["sites"].items()),
         entry["reason"])
        for entry in entries
    ]  # fmt: skip
    print_rows(entries, ["rollout", "release", "status", "sites", "reason"], rows, as_json=as_json)


app.registered_commands += care_app.registered_commands
app.command()(image_commands.images)


# ---- helpers ----


def _latest_rollout(session: Session) -> RolloutState:
    state = session.store.load()
    if state is None:
        raise InputError(f"nothing was rolled out to {session.fleet.fleet.name} yet", hint="fl fleet apply FLEET.yaml")
    return state


def _run_rollout(
    session: Session,
    state: RolloutState,
    file: Path,
    what: Literal["begin", "resume"],
    *,
    as_json: bool,
    without_centre: bool,
) -> None:
    """Run a rollout, print the result, and raise if it did not complete at every site."""
    from edge.fleet.centre import CentreCommand
    from edge.fleet.commands.live import live_progress
    from edge.fleet.rollout import Rollout
    from edge.fleet.rollout.audit_reporter import AuditReporter

    session.check_proxy_credentials()
    centre = None if without_centre else CentreCommand(session.fleet.centre)
    version = "" if centre is None else centre.version()
    revision = max(desired.revision for desired in session.wanted.values())
    if problem := skew.problem(version, session.fleet.release.version, revision):
        hint = f"to end this rollout: fl fleet rollback {_quoted(file)}" if what == "resume" else None
        raise InputError(problem, hint=hint)
    with (
        session.connect(executes=True, hold=[session.store.lock.fileno()]) as connections,
        live_progress(state) as (say, changed),
        contextlib.closing(AuditReporter(None if without_centre else session.fleet.centre, say)) as reporter,
    ):
        reporter.report(state, what)
        Rollout(
            session.fleet,
            session.wanted,
            state,
            session.store,
            connections,
            centre,
            say=say,
            changed=changed,
            wave_done=lambda wave: reporter.report(state, "wave", wave=wave.name),
        ).run()
        reporter.report(state, "end")
    _report(state, as_json=as_json)
    if state.status in ("stopped", "rolled back"):
        raise RunError(f"rollout {state.id}: {state.reason}", hint=f"fl fleet status {_quoted(file)}")
    unapproved = state.of("waiting for approval")
    behind = state.of("deferred", "failed", "unhealthy")
    if state.status == "paused":
        raise SitesError(f"rollout {state.id} is paused: {state.reason}", hint=f"fl fleet resume {_quoted(file)}")
    if behind:
        raise SitesError(
            f"{len(behind)} of {len(state.sites)} sites are not at {state.version}: {behind[0]} "
            f"{state.sites[behind[0]].status}: {state.sites[behind[0]].reason}",
            hint=f"fl fleet resume {_quoted(file)}",
        )
    if unapproved:
        summary = f"{len(unapproved)} of {len(state.sites)} sites are waiting for approval"
        raise SitesError(
            f"{summary}: {unapproved[0]}: {state.sites[unapproved[0]].reason}",
            hint=f"then fl fleet resume {_quoted(file)}",
        )


def _print_initial_policies(session: Session) -> None:
    """Summarise each policy file that the rollout gives to sites without a policy."""
    desired = session.wanted.values()
    for path, text in {one.site.policy: one.policy for one in desired if one.policy}.items():
        from edge.reports.policy_report import protection_rows
        from fl.config.toml import parse_toml
        from fl.policy.loader import Policy

        console.say(f"a site that has no policy yet gets {path}:")
        console.print_table(("", ""), protection_rows(Policy.from_tables(parse_toml(text, str(path))), None))


def _plans(session: Session, parallel: int) -> list[SitePlan]:
    from edge.fleet.centre import CentreCommand
    from edge.fleet.rollout.plan import failed, planned

    session.check_proxy_credentials()
    centre = CentreCommand(session.fleet.centre)
    version, seen = "", {}
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        # Query the centre while the hosts are queried.
        queried = pool.submit(centre.version), pool.submit(centre.sites)
        answers = run_on_sites(session, "plan", parallel, executes=False)
    try:
        version = queried[0].result()
        seen = dict(queried[1].result())
    except UnreachableError as error:
        console.say(f"{'certificates are not checked' if version else 'versions are not compared'}: {error.message}")
    return [
        planned(session.wanted[answer.site], answer.result, version, seen.get(answer.site))
        if answer.ok
        else failed(answer.site, answer.kind, answer.error)
        for answer in answers
    ]


def _print_plans(plans: list[SitePlan], *, diff: bool) -> None:
    rows = []
    for site_plan in plans:
        if site_plan.error:
            rows.append((site_plan.site, site_plan.kind, site_plan.error))
        elif not site_plan.is_changing:
            rows.append((site_plan.site, "", "up to date"))
        for kind, description in site_plan.changes.items():
            rows += [(site_plan.site, kind, word) for word in description]
        rows += [(site_plan.site, "warning", description) for description in site_plan.warnings]
    console.print_table(["site", "", "what apply would do"], rows)
    for site_plan in plans if diff else []:
        if site_plan.diff or site_plan.commands:
            console.out.print(f"\n{site_plan.site}:\n{site_plan.diff}" + "\n".join(site_plan.commands), markup=False)


def _report(state: RolloutState, *, as_json: bool) -> None:
    from edge.fleet.commands.live import title

    print_result(_to_json(state), title(state), as_json=as_json)


def _to_json(state: RolloutState) -> dict[str, Any]:
    from fl.config import to_dict

    return {**to_dict(state), "counts": state.counts()}


def _status_text(state: RolloutState, *, held: bool = False) -> str:
    """Return a rollout's status. If it is ``running`` but no other process holds the lock, it was interrupted."""
    return "interrupted" if state.status == "running" and held else state.status
