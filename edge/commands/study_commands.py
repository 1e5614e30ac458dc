"""``fl site study``: lists and shows the studies that reached a site, and records the owner's decisions."""

from __future__ import annotations

import dataclasses
import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from edge.commands.options import HomeOption, upgraded_home_of
from fl import console
from fl.commands.options import AsJson, PasswordFile
from fl.errors import ConfigError

if TYPE_CHECKING:
    from edge.home import Home
    from edge.owner.approvals.store import Entry
    from edge.owner.approvals.summary import StudySummary
    from fl.policy.loader import Policy

app = typer.Typer(help="Review, approve, reject and revoke studies.", no_args_is_help=True)

StudyArgument = Annotated[str, typer.Argument(metavar="ID", help="The study's id, from fl site study list.")]
LISTED_PURPOSE_CHARS = 50
_Reason = Annotated[str, typer.Option(help="The reason, which the researcher receives.")]


@app.command("list")
def list_studies(
    home: HomeOption = None,
    as_json: AsJson = False,
    *,
    unconfirmed: Annotated[
        bool, typer.Option("--unconfirmed", help="List only approvals that need confirming, and why.")
    ] = False,
) -> None:
    """List the studies that reached this site, pending ones first."""
    from edge.owner import datasets
    from edge.owner.approvals import states, study_code

    site, policy = _open(home)
    if unconfirmed:
        datasets.declared(site)  # an invalid file would hide the gaps
    studies = states.current(site, policy)
    if unconfirmed:
        studies = [study for study in studies if study.unconfirmed]
    studies.sort(key=lambda study: not study.needs_decision)
    if as_json:
        _print_json(studies)
        return
    if unconfirmed:
        _print_lines(f"study {study.id}: {reason}" for study in studies for reason in study.unconfirmed)
        console.say("to confirm one, start with: fl site study show ID" if studies else "no approval needs confirming")
        return
    if notes := policy.apps.approval_notes(policy.approvals):
        console.say("; ".join(notes))
    if not studies:
        console.say("no studies" + ("" if policy.approvals.enabled else "; approvals are off in this site's policy"))
        return
    rows = [
        (
            study.id,
            f"{study.label}, no run waits" if study.needs_decision and not study.is_awaited else study.label,
            study.project,
            study.submitter,
            study.dataset,
            study.code_name,
            study.purpose[:LISTED_PURPOSE_CHARS] + "…" * (len(study.purpose) > LISTED_PURPOSE_CHARS),
        )
        for study in studies
    ]
    columns = ["id", "state", "project", "submitter", "dataset", "code", "purpose"]
    console.print_table(columns, [[study_code.visible(cell) for cell in row] for row in rows])
    _print_reasons(studies)


@app.command()
def show(
    study: Annotated[
        str | None, typer.Argument(metavar="ID", help="The study's id; omit it if only one study needs a decision.")
    ] = None,
    diff: Annotated[
        bool, typer.Option("--changes-only", help="Omit the source if there is an approved version to compare with.")
    ] = False,
    home: HomeOption = None,
    as_json: AsJson = False,
    *,
    details: Annotated[
        bool, typer.Option("--details", help="Also print the exact settings, all counts and long data files.")
    ] = False,
    out: Annotated[
        Path | None, typer.Option(help="Write a printable HTML page, without small counts, to this file.")
    ] = None,
) -> None:
    """Show a study, with the people it sets apart and its custom code."""
    from edge.owner.approvals import store
    from edge.owner.approvals.review import assembly, page, terminal
    from edge.owner.approvals.summary import headline
    from edge.runner.wheelhouse import requirements_review
    from fl.system.files import write_atomic

    site, policy = _open(home)
    if out and (out.suffix.lower() not in (".html", ".htm") or out.is_dir() or not out.parent.is_dir()):
        raise ConfigError(f"--out is {out}, must be an .html file in an existing directory", hint="--out review.html")
    entry = _only_undecided(site, policy) if study is None else store.find(site, study)
    review = assembly.build(site, policy, entry, requirements=requirements_review.review(site, entry))
    facts = review.summary
    store.write_shown(site, entry.scope, review.coverage)
    if out:
        write_atomic(out, page.printable(review, site.site().id), mode=0o600)
        console.say(f"wrote {out}")
    if as_json:
        _print_json(review.as_json())
    if out or as_json:
        return
    sections = [section for section in review.sections if details or not section.is_detail]
    _print_lines([headline(facts)])
    _print_lines(terminal.lines(sections, width=terminal.current_width(), changes_only=diff, collapses=not details))
    sys.stdout.flush()  # so that the hints follow the review in a pipe
    if len(sections) < len(review.sections):
        console.say(f"for the exact settings and all counts: fl site study show {entry.id} --details")
    for name in review.people.removed_datasets:
        console.say(f"to stop the warnings about the removed dataset: fl site dataset settle {name}")
    if facts.needs_decision:
        option = " --accept-risk" if review.people.warning else ""
        if store.pinned_key(site):  # the record of what was shown is not signed
            option += f" --reviewed {review.coverage.token}"
        console.say(f"to approve: fl site study approve {entry.id} --until DATE{option}")
        for other in facts.held_by:
            console.say(f"to stop holding the studies that are related to {other}: fl site study lift {other}")
    elif facts.state == "refused" and entry.scope.app not in ("", *policy.apps.digests):
        console.say(f'to allow this code, add "{entry.scope.app}" to apps.allow in {site.policy}')


@app.command()
def approve(
    study: StudyArgument,
    until: Annotated[
        str, typer.Option(metavar="DATE", help="The last valid day, such as 2030-12-31, or a date and time.")
    ],
    key: Annotated[Path | None, typer.Option(help="The policy's private key, if the site requires signatures.")] = None,
    password_file: PasswordFile = None,
    home: HomeOption = None,
    as_json: AsJson = False,
    *,
    accept_risk: Annotated[
        bool, typer.Option("--accept-risk", help="Approve although few people are set apart, or cannot be counted.")
    ] = False,
    reviewed: Annotated[
        str | None,
        typer.Option(metavar="TOKEN", help="Approve only the gaps and the dataset of the review with this token."),
    ] = None,
) -> None:
    """Approve a study until a date."""
    from edge.owner.approvals import decisions, store, summary
    from edge.owner.owner_input import read_owner
    from fl.policy.analyses import BY_SITE
    from fl.system.files import check_exists

    check_exists(key, password_file)
    site, policy = _open(home)
    entry = store.find(site, study)
    decisions.approve(
        site,
        policy,
        entry,
        until,
        read_owner(key, password_file) if key else None,
        accept_risk=accept_risk,
        reviewed=reviewed,
    )
    if summary.reveals_site(entry):
        console.warn(BY_SITE)
    _print_decision(site, policy, entry, as_json=as_json)


@app.command()
def reject(study: StudyArgument, reason: _Reason, home: HomeOption = None, as_json: AsJson = False) -> None:
    """Reject a study, even one that the policy covers.

    Its running task ends. Related studies need an approval until fl site study lift.
    """
    from edge.owner.approvals import decisions, store

    site, policy = _open(home)
    entry = store.find(site, study)
    decisions.reject(site, policy, entry, reason)
    _print_decision(site, policy, entry, as_json=as_json)


@app.command()
def revoke(study: StudyArgument, reason: _Reason = "", home: HomeOption = None, as_json: AsJson = False) -> None:
    """Revoke an approval.

    The study's running task ends. Related studies need an approval until fl site study lift.
    """
    from edge.owner.approvals import decisions, store

    site, policy = _open(home)
    entry = store.find(site, study)
    decisions.revoke(site, policy, entry, reason)
    _print_decision(site, policy, entry, as_json=as_json)


@app.command("lift")
def _lift(study: StudyArgument, home: HomeOption = None, as_json: AsJson = False) -> None:
    """Stop holding the studies related to a rejected or revoked one.

    The policy decides on them again. The study itself stays blocked.
    """
    from edge.owner.approvals import decisions, states, store

    site, policy = _open(home)
    entry = store.find(site, study)
    decisions.lift(site, policy, entry)
    _print_decision(site, policy, entry, as_json=as_json)
    if not as_json:
        console.say("related studies no longer wait because of this decision")
        related = states.related(entry, store.entries(site))
        _print_reasons(states.describe(site, policy, related))


def _print_reasons(studies: Iterable[StudySummary]) -> None:
    _print_lines(f"study {study.id}: {reason}" for study in studies for reason in study.reasons)


def _open(option: Path | None) -> tuple[Home, Policy]:
    from edge.owner.egress import site_pause
    from fl.policy.loader import Policy

    home: Home = upgraded_home_of(option)
    home.site()  # so that a mistyped --home is an error instead of an empty list
    if pause := site_pause.notice(home):
        console.say(f"{pause} To continue: fl site resume")
    return home, Policy.from_file(home.policy)


def _only_undecided(home: Home, policy: Policy) -> Entry:
    from edge.owner.approvals import states, store

    undecided = [study for study in states.current(home, policy) if study.needs_decision]
    requested = {entry.scope.digest for entry in store.pending(home)}
    undecided = [study for study in undecided if study.digest in requested] or undecided
    if not undecided:
        hint = "if a run was just submitted, try again in a minute; fl site study list shows all studies"
        raise ConfigError("no study needs a decision", hint=hint)
    if len(undecided) > 1:
        raise ConfigError("several studies need a decision", hint="add an id from fl site study list")
    return store.find(home, undecided[0].digest)


def _print_decision(home: Home, policy: Policy, entry: Entry, *, as_json: bool) -> None:
    from edge.owner.approvals import states, store
    from edge.owner.approvals.summary import headline
    from edge.owner.egress import withheld

    (facts,) = states.describe(home, policy, [store.find(home, entry.scope.digest)])
    if as_json:
        _print_json(facts)
    else:
        notices = withheld.notices(home, entry.id) if facts.state in ("rejected", "revoked") else []
        _print_lines([headline(facts), *notices])


def _print_lines(lines: Iterable[str]) -> None:
    from edge.owner.approvals.study_code import visible

    sys.stdout.writelines(visible(line).rstrip(" ") + "\n" for line in lines)


def _print_json(value: object) -> None:
    """Print ASCII only, because ``console.print_json`` passes bidirectional characters on to the terminal."""
    sys.stdout.write(json.dumps(value, indent=2, default=dataclasses.asdict) + "\n")
