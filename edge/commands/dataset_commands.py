"""``fl site dataset``: declare, list, check and remove the datasets that a site offers."""

from __future__ import annotations

import contextlib
import dataclasses
import shlex
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from edge.commands.options import HomeOption, KeyOption, home_of, upgraded_home_of
from fl import console
from fl.commands.options import AsJson, Encoding, PasswordFile
from fl.commands.output import print_rows
from fl.config import to_dict, unknown
from fl.config.names import printable
from fl.errors import ConfigError, FLError
from fl.protocol.study import DEFAULT_DATASET

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from edge.home import Home
    from edge.owner.datasets import Dataset

_Accept = Annotated[bool, typer.Option("--accept", help="Allow the proposed codes and categories without asking.")]

app = typer.Typer(help="Declare, list, check and remove this site's datasets.", no_args_is_help=True)


@app.command()
def add(
    name: Annotated[str, typer.Argument(help="The name that runs use; a run that names none gets default.")],
    path: Annotated[Path, typer.Argument(help="The dataset's directory or file.", readable=False)],
    description: Annotated[str, typer.Option(help="One line for researchers; the centre can read it.")] = "",
    columns: Annotated[
        list[str] | None,
        typer.Option(metavar="A,B", help="Columns that runs may use; by default all."),
    ] = None,
    id_column: Annotated[str | None, typer.Option(help="Column that identifies a person.")] = None,
    projects: Annotated[
        list[str] | None,
        typer.Option(metavar="A,B", help="Projects that may use it; by default all."),
    ] = None,
    population: Annotated[
        str | None, typer.Option(help="Its privacy budget, if it shares no person with other populations.")
    ] = None,
    rename: Annotated[
        list[str] | None,
        typer.Option(metavar="COLUMN=OWN", help="The file's own name for a run file's column; repeatable."),
    ] = None,
    mapping: Annotated[
        Path | None, typer.Option(help="TOML file whose task table maps columns, units and codes, as in site.toml.")
    ] = None,
    encoding: Encoding = None,
    other_people: Annotated[
        bool, typer.Option("--other-people", help="Allow a new population for a name or path that had another one.")
    ] = False,
    home: HomeOption = None,
    key: KeyOption = None,
    password_file: PasswordFile = None,
    as_json: AsJson = False,
    *,
    accept: _Accept = False,
) -> None:
    """Declare a dataset.

    Applies without a restart. The first dataset replaces the one that data_dir declares. The path is stored with its
    symbolic links resolved, and is never sent to the centre. Also proposes the codes and categories that runs may use
    without an approval.
    """
    from edge.owner import owner_files
    from edge.owner.approvals import dataset_identity
    from edge.owner.datasets import dataset_edits
    from edge.reports import dataset_check
    from fl.data.column_mapping import SiteTask
    from fl.policy import reloading

    task = to_dict(SiteTask.from_file(mapping)) if mapping else {"rename": {}}
    if mapping and task == {"rename": {}}:
        raise ConfigError(f"{mapping} has no [task] table, or an empty one", hint="[task.rename]")
    for entry in rename or ():
        column, _, own = entry.partition("=")
        if not column or not own:
            raise ConfigError(f"--rename {entry[:80]!r} is not COLUMN=OWN", hint="--rename crp=c_reactive")
        task["rename"][column] = own
    table: dict[str, Any] = {
        "description": description or None,
        "columns": _names(columns),
        "id_column": id_column,
        "projects": _names(projects),
        "population": population,
        "encoding": encoding,
        "task": {setting: value for setting, value in task.items() if value} or None,
    }
    state, signer, proposes = upgraded_home_of(home), owner_files.read_key(key, password_file), accept
    with contextlib.nullcontext() if accept else contextlib.suppress(FLError):  # only a proposal needs a valid policy
        proposes |= reloading.current(state.policy).data.selections == "declared"
    dataset_identity.notice(state)
    of_data_dir = [] if state.datasets.exists() else _approvals_on(state, "")
    dataset, notes = dataset_edits.add(
        state,
        name,
        path,
        {setting: value for setting, value in table.items() if value is not None},
        key=signer,
        has_other_people=other_people,
    )
    affected = [*of_data_dir, *_approvals_on(state, name)]
    if affected:
        notes.append(f"these studies were approved for earlier data, and need a new approval: {', '.join(affected)}")
    if as_json:
        more = {"proposal": _propose(state, dataset, signer, accept=accept, as_json=True)} if proposes else {}
        console.print_json(dataset_check.describe(name, dataset) | {"warnings": notes, "approvals": affected} | more)
        return
    console.say(f"added the dataset {name}; check it with fl site dataset check {name}")
    for note in notes:
        console.warn(note)
    if proposes:
        _propose(state, dataset, signer, accept=accept, as_json=False)


@app.command("propose")
def _propose_command(
    name: Annotated[str, typer.Argument(help="The dataset.")],
    accept: _Accept = False,
    home: HomeOption = None,
    key: KeyOption = None,
    password_file: PasswordFile = None,
    as_json: AsJson = False,
) -> None:
    """Propose the codes and categories that need no approval.

    Withholds those that set apart fewer than data.min_cell people. Accepting keeps your own entries, and does not
    change how the data is read. Nothing leaves the site.
    """
    from edge.owner import owner_files
    from edge.owner.datasets.hints import how_to_declare
    from edge.reports import policy_report

    state = upgraded_home_of(home)
    state.site()
    if not (declared := policy_report.offered_data(state)):
        raise ConfigError("this site declares no dataset", hint=how_to_declare(f"{shlex.quote(name)} PATH"))
    if name not in declared:
        raise unknown("dataset", name, declared)
    facts = _propose(state, declared[name], owner_files.read_key(key, password_file), accept=accept, as_json=as_json)
    if as_json:
        console.print_json(facts)


def _propose(
    home: Home, dataset: Dataset, key: Ed25519PrivateKey | None, *, accept: bool, as_json: bool
) -> dict[str, Any]:
    """Show a dataset's proposal, store it if the owner accepts, and return it for JSON output."""
    from edge.owner.datasets import dataset_edits
    from edge.reports import proposal
    from fl.policy import reloading

    policy = reloading.current(home.policy)
    found = proposal.propose(dataset, policy)
    if policy.data.selections == "any":
        console.warn('the policy has data.selections = "any", so runs are not limited to the allowed selections')
    if not as_json:
        console.say(f"proposed, with numbers of {found.unit}:" if found.proposed else "nothing new to propose")
        for line in [*(f"  {it}" for it in found.proposed), *(f"withheld {it}" for it in found.withheld)]:
            console.say(printable(line))
        if found.proposed and not accept and sys.stdin and sys.stdin.isatty() and sys.stdout.isatty():
            with contextlib.suppress(typer.Abort):
                accept = typer.confirm("Let runs use the proposed selections without an approval?")
    if accept and found.proposed:
        dataset = dataset if dataset.name else _move_data_dir(home, dataset, key)
        dataset_edits.set_allowed(home, dataset, found.allow, key)
    if found.proposed and not as_json:
        later = f"to allow the proposed selections: fl site dataset propose {dataset.name or DEFAULT_DATASET} --accept"
        console.say("allowed the proposed selections; all others need your approval" if accept else later)
    return dataclasses.asdict(found) | {"accepted": accept}


def _move_data_dir(home: Home, dataset: Dataset, key: Ed25519PrivateKey | None) -> Dataset:
    """Declare ``data_dir`` in ``datasets.toml``, which alone can hold an ``allow`` table. Its budget stays the same."""
    from edge.owner.datasets import dataset_edits

    assert dataset.path
    affected = _approvals_on(home, "")
    task = {setting: value for setting, value in to_dict(dataset.task).items() if value}
    moved, _ = dataset_edits.add(home, DEFAULT_DATASET, dataset.path, {"task": task} if task else {}, key=key)
    console.warn(f"{home.datasets} now declares the dataset {DEFAULT_DATASET}, in place of data_dir and [task]")
    if affected:
        console.warn(f"these studies need a new approval: {', '.join(affected)}")
    return moved


@app.command("list")
def list_datasets(home: HomeOption = None, as_json: AsJson = False) -> None:
    """List the datasets that this site offers."""
    from edge.owner.datasets.hints import how_to_declare
    from edge.reports import dataset_check, policy_report
    from fl.policy import reloading

    state = home_of(home)
    state.site()
    rules = reloading.current(state.policy)
    offered = policy_report.offered_data(state)
    found = [dataset_check.describe(*entry, rules) for entry in offered.items()]
    rows = [
        (
            name,
            str(dataset.path),
            policy_report.listed(dataset.projects),
            policy_report.listed(dataset.access(rules).columns),
            dataset.access(rules).id_column or "",
            dataset.population or "(common)",
            dataset.description if dataset.name else "(data_dir in site.toml)",
        )
        for name, dataset in offered.items()
    ]
    empty = f"this site offers no dataset; declare one: {how_to_declare()}"
    columns = ("dataset", "path", "projects", "columns", "id column", "population", "description")
    print_rows(found, columns, rows, as_json=as_json, empty=empty)


@app.command()
def check(
    name: Annotated[str | None, typer.Argument(help="The dataset; by default all.")] = None,
    home: HomeOption = None,
    as_json: AsJson = False,
) -> int:
    """Read datasets as a task would, and compare them with the policy.

    Checks the path, the declared columns, the numbers of rows and people, and whether datasets with different
    populations share people. Nothing leaves the site. Exits with status 2 if runs could not use a dataset.
    """
    from edge.reports import dataset_check

    findings = dataset_check.check(home_of(home), name)
    is_usable = all(finding.status != "failed" for finding in findings)
    rows = [(it.dataset, it.check, it.status, it.detail) for it in findings]
    facts = {"ok": is_usable, "checks": [dataclasses.asdict(finding) for finding in findings]}
    print_rows(facts, ("dataset", "check", "status", "detail"), rows, as_json=as_json, prose=True)
    return 0 if is_usable else ConfigError.exit_status


@app.command()
def remove(
    name: Annotated[str, typer.Argument(help="The dataset.")],
    home: HomeOption = None,
    key: KeyOption = None,
    password_file: PasswordFile = None,
    as_json: AsJson = False,
) -> None:
    """Stop offering a dataset.

    Also applies to runs in progress, and ends its approvals. Its files and its spent privacy budget are kept.
    """
    from edge.owner import owner_files
    from edge.owner.approvals import dataset_identity
    from edge.owner.datasets import dataset_edits

    state = upgraded_home_of(home)
    affected = _approvals_on(state, name)
    remaining = dataset_edits.remove(state, name, key=owner_files.read_key(key, password_file))
    dataset_identity.notice(state)
    if as_json:
        console.print_json({"removed": name, "remaining": remaining, "approvals": affected})
        return
    console.say(f"removed the dataset {name}; its files and its spent privacy budget are kept")
    if affected:
        console.say(f"the approvals of these studies end, even if you add it again: {', '.join(affected)}")
    if not remaining:
        console.say(f"this site now offers no data; to offer data_dir instead, delete {state.datasets}")


@app.command("rename")
def _rename(
    name: Annotated[str, typer.Argument(help="The dataset.")],
    new_name: Annotated[str, typer.Argument(help="The name that runs use from now on.")],
    home: HomeOption = None,
    key: KeyOption = None,
    password_file: PasswordFile = None,
    as_json: AsJson = False,
) -> None:
    """Rename a dataset, and keep the decisions on its studies."""
    from edge.owner import owner_files
    from edge.owner.approvals import dataset_identity
    from edge.owner.datasets import dataset_edits

    state = upgraded_home_of(home)
    affected = _approvals_on(state, name)
    dataset_edits.rename(state, name, new_name, owner_files.read_key(key, password_file))
    dataset_identity.notice(state)
    if as_json:
        console.print_json({"renamed": name, "name": new_name, "approvals": affected})
        return
    console.say(f'renamed the dataset {name}; runs now need run.dataset = "{new_name}"')
    if affected:
        console.say(f"the approvals of these studies follow it: {', '.join(affected)}")


@app.command("settle")
def _settle(
    name: Annotated[str, typer.Argument(help="The removed dataset.")], home: HomeOption = None, as_json: AsJson = False
) -> None:
    """Stop the warnings about a removed dataset's studies.

    Reviews cannot compare new studies with them. This accepts that risk once, and is logged.
    """
    from edge.owner.approvals import removed_datasets

    state = home_of(home)
    state.site()
    studies = removed_datasets.settle(state, name)
    if as_json:
        console.print_json({"settled": name, "studies": studies})
        return
    console.say(f"settled the dataset {name}; reviews no longer warn about these studies: {', '.join(studies)}")


def _approvals_on(home: Home, name: str) -> list[str]:
    """Return the ids of the studies with an unexpired approval that lead to the dataset with this name."""
    from edge.owner.approvals import dataset_identity, store

    if not home.approvals.is_dir():
        return []
    history = dataset_identity.current(home)
    approved = [entry for entry in store.entries(home) if entry.own_state(time.time()) == "approved"]
    followed = {
        entry.id: dataset_identity.follow(history, entry.scope.dataset, entry.notes.dataset_id) for entry in approved
    }
    return sorted(study_id for study_id, identity in followed.items() if identity and identity.name == name)


def _names(options: list[str] | None) -> list[str] | None:
    """Flatten a repeatable option of comma-separated names. An empty value gives an empty list, which allows none."""
    if not options:
        return None
    return list(dict.fromkeys(name.strip() for option in options for name in option.split(",") if name.strip()))
