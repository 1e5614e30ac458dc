"""``fl site study``: lists and shows the studies that reached a site, and records the owner's decisions."""

from __future__ import annotations

import dataclasses
import json
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.commands._options import AsJson, PasswordFile
from fl.errors import ConfigError

if TYPE_CHECKING:
    from edge.approvals.store import Entry
    from edge.home import Home
    from fl.policy.loader import Policy

app = typer.Typer(help="Review, approve, reject and revoke studies.", no_args_is_help=True)

StudyArgument = Annotated[str, typer.Argument(metavar="ID", help="The study's id, from fl site study list.")]
LISTED_PURPOSE_CHARS = 50
_Reason = Annotated[str, typer.Option(help="The reason, which the researcher receives.")]


@app.command("list")
def list_studies(home: HomeOption = None, as_json: AsJson = False) -> None:
    """List the studies that reached this site, pending ones first."""
    from edge.approvals import review, store
    from edge.approvals._summary import study_summary

    site, policy = _open(home)
    studies = [study_summary(entry, policy, time.time()) for entry in store.entries(site)]
    studies.sort(key=lambda study: not study.needs_decision)
    if as_json:
        _print_json(studies)
        return
    if not studies:
        console.say("no studies" + ("" if policy.approvals.enabled else "; approvals are off in this site's policy"))
        return
    rows = [
        (
            study.id,
            f"approved until {study.until[:10]}" if study.state == "approved" and study.until else study.state,
            study.project,
            study.submitter,
            study.dataset,
            study.name,
            study.purpose[:LISTED_PURPOSE_CHARS] + "…" * (len(study.purpose) > LISTED_PURPOSE_CHARS),
        )
        for study in studies
    ]
    columns = ["id", "state", "project", "submitter", "dataset", "code", "purpose"]
    console.print_table(columns, [[review.visible(cell) for cell in row] for row in rows])


@app.command()
def show(
    study: Annotated[
        str | None, typer.Argument(metavar="ID", help="The study's id; omit it if only one study needs a decision.")
    ] = None,
    diff: Annotated[
        bool, typer.Option("--diff", help="Omit the source if there is an approved version to compare with.")
    ] = False,
    home: HomeOption = None,
    as_json: AsJson = False,
) -> None:
    """Show a study, with the people it sets apart and its custom code."""
    from edge.approvals import _base, _people, review, store
    from edge.approvals._summary import study_summary
    from edge.runner import _requirements_review

    site, policy = _open(home)
    entry = _only_undecided(site, policy) if study is None else store.find(site, study)
    facts = study_summary(entry, policy, time.time())
    code = review.code(site, entry, policy) if entry.scope.app else None
    requirements = _requirements_review.review(site, entry) if code else None
    if code and requirements:
        code["requirements"] = dataclasses.asdict(requirements)
    people = _people.count(site, policy, entry)
    if as_json:
        base = {"base": entry.scope.base} if entry.scope.base else {}
        _print_json({**dataclasses.asdict(facts), **base, "code": code, "people": people, "warning": people.warning})
        return
    _print_lines(review.describe(facts))
    if people.warning or people.counts[0].groups:
        _print_lines(people.describe())
    if entry.scope.base:
        _print_lines(_base.describe(entry.scope.base))
    if code:
        _print_lines(review.describe_code(code, changes_only=diff))
    if requirements:
        _print_lines(requirements.describe())
    if facts.needs_decision:
        option = " --accept-risk" if people.warning and policy.controls_selections else ""
        console.say(f"to approve: fl site study approve {entry.id} --until DATE{option}")
    elif facts.state == "refused" and entry.scope.app not in ("", *(policy.apps.allow or ())):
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
) -> None:
    """Approve a study until a date."""
    from edge.approvals import _summary, decisions, store
    from fl.policy.analyses import _BY_SITE
    from fl.secagg.storage import read_identity
    from fl.system.files import check_exists

    check_exists(key, password_file)
    site, policy = _open(home)
    entry = store.find(site, study)
    password = password_file.read_bytes().rstrip(b"\n") if password_file else None
    decisions.approve(
        site, policy, entry, until, read_identity(key, "owner", password) if key else None, accept_risk=accept_risk
    )
    if _summary.reveals_site(entry):
        console.warn(_BY_SITE)
    _print_decision(site, policy, entry, as_json=as_json)


@app.command()
def reject(study: StudyArgument, reason: _Reason, home: HomeOption = None, as_json: AsJson = False) -> None:
    """Reject a study, even one that the policy covers."""
    from edge.approvals import decisions, store

    site, policy = _open(home)
    entry = store.find(site, study)
    decisions.reject(site, policy, entry, reason)
    _print_decision(site, policy, entry, as_json=as_json)


@app.command()
def revoke(study: StudyArgument, reason: _Reason = "", home: HomeOption = None, as_json: AsJson = False) -> None:
    """Revoke an approval; the study's next request is refused."""
    from edge.approvals import decisions, store

    site, policy = _open(home)
    entry = store.find(site, study)
    decisions.revoke(site, policy, entry, reason)
    _print_decision(site, policy, entry, as_json=as_json)


def _open(option: Path | None) -> tuple[Home, Policy]:
    from fl.policy.loader import Policy

    home: Home = home_of(option)
    home.site()  # so that a mistyped --home is an error instead of an empty list
    return home, Policy.from_file(home.policy)


def _only_undecided(home: Home, policy: Policy) -> Entry:
    from edge.approvals import store
    from edge.approvals._summary import study_summary

    undecided = [entry for entry in store.entries(home) if study_summary(entry, policy, time.time()).needs_decision]
    if not undecided:
        hint = "if a run was just submitted, try again in a minute; fl site study list shows all studies"
        raise ConfigError("no study needs a decision", hint=hint)
    if len(undecided) > 1:
        raise ConfigError("several studies need a decision", hint="add an id from fl site study list")
    return undecided[0]


def _print_decision(home: Home, policy: Policy, entry: Entry, *, as_json: bool) -> None:
    from edge.approvals import review, store
    from edge.approvals._summary import study_summary

    facts = study_summary(store.find(home, entry.scope.digest), policy, time.time())
    if as_json:
        _print_json(facts)
    else:
        _print_lines([next(review.describe(facts))])


def _print_lines(lines: Iterable[str]) -> None:
    from edge.approvals.review import visible

    sys.stdout.writelines(visible(line).rstrip(" ") + "\n" for line in lines)


def _print_json(value: object) -> None:
    """Print ASCII only, because ``console.print_json`` passes bidirectional characters on to the terminal."""
    sys.stdout.write(json.dumps(value, indent=2, default=dataclasses.asdict) + "\n")
