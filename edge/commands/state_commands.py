"""``fl site state``: list and delete the state that runs keep at this site."""

from __future__ import annotations

import contextlib
import datetime
import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.config.names import printable
from fl.errors import ConfigError, StorageError
from fl.protocol.study import DEFAULT_DATASET
from fl.system.files.disk import size_bytes
from fl.system.files.trees import remove_tree

if TYPE_CHECKING:
    from edge.runner.holds.data_versions import StoredVersions
    from edge.runner.state.site_state import StoredRun
    from edge.status.work_directories import Entry
    from edge.status.working_copies import WorkingCopy

app = typer.Typer(help="List or delete the state that runs keep at this site.", no_args_is_help=True)


@app.command("list")
def list_runs(home: HomeOption = None, as_json: AsJson = False) -> None:
    """List site state, the files of runs, and data digests.

    The round is the last one in which the centre reported the site's update as aggregated.
    """
    from edge.runner.holds import data_versions
    from edge.runner.state.site_state import stored_runs
    from edge.status import work_directories, working_copies

    site = home_of(home)
    site.site()
    facts = [_describe_state(stored) for stored in stored_runs(site.path)]
    facts += [_describe_files(copy, copy.paths, "working copy") for copy in working_copies.read_all(site)]
    facts += [_describe_files(entry, (entry.path,), "work directory") for entry in work_directories.entries(site)]
    facts += map(_describe_digests, data_versions.stored(site))
    facts.sort(key=lambda fact: fact["used"], reverse=True)
    rows = [
        (
            printable(fact["run"]),
            printable(fact["dataset"]),
            str(fact["round"]) if fact["kind"] == "site state" else "",
            ", ".join(fact["results"]),
            console.human_bytes(fact["size_bytes"]) if fact["path"] else "in a task pod",
            fact["used"],
            fact["kind"],
        )
        for fact in facts
    ]
    columns = "run", "dataset", "round", "results", "size", "last used", "kind"
    print_rows(facts, columns, rows, as_json=as_json, empty="no run has state at this site")


def _describe_state(stored: StoredRun) -> dict[str, Any]:
    return {
        "run": stored.name,
        "id": stored.run,
        "dataset": stored.dataset,
        "round": (stored.versions.aggregated() or [(0, 0)])[-1][0],
        "results": stored.versions.result_names(),
        "size_bytes": stored.size_bytes,
        "used": _utc(stored.used_s),
        "kind": "site state",
        "path": str(stored.path),
    }


def _describe_files(files: WorkingCopy | Entry, paths: tuple[Path, ...], kind: str) -> dict[str, Any]:
    return {
        "run": files.run,
        "id": files.run,
        "dataset": files.dataset,
        "round": 0,
        "results": [],
        "size_bytes": sum(map(size_bytes, paths)),
        "used": _utc(files.used_s),
        "kind": kind,
        "path": str(paths[0]) if paths else "",
    }


def _describe_digests(stored: StoredVersions) -> dict[str, Any]:
    return {
        "run": "",
        "id": "",
        "dataset": stored.dataset or DEFAULT_DATASET,
        "round": 0,
        "results": [],
        "size_bytes": stored.size_bytes,
        "used": _utc(stored.used_s),
        "kind": "data digests",
        "path": str(stored.path),
    }


def _utc(at_s: float) -> str:
    return f"{datetime.datetime.fromtimestamp(at_s, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"


@app.command()
def delete(
    run: Annotated[str, typer.Argument(help="The run's name, as fl site state list shows it.")], home: HomeOption = None
) -> None:
    """Delete a run's site state, personalised model and files.

    An unfinished run that needs the state then stops, until it is resumed with --reset-missing-state.
    """
    from edge.runner.state.site_state import stored_runs
    from edge.status import work_directories, working_copies

    site = home_of(home)
    site.site()
    found = [stored for stored in stored_runs(site.path) if run in (stored.name, stored.run)]
    names = {run, *(stored.name for stored in found)}
    copies = [copy for copy in working_copies.read_all(site) if copy.run in names]
    work_paths = [entry.path for entry in work_directories.entries(site) if entry.run in names]
    if not (found or copies or work_paths):
        raise ConfigError(f"the run {run!r:.140} has no state at this site", hint="fl site state list")
    if len({stored.run for stored in found}) > 1:
        raise ConfigError(f"several runs are named {run!r:.140}", hint="give the id from fl site state list --json")
    paths = [stored.path for stored in found] + [path for copy in copies for path in copy.paths] + work_paths
    if any(not copy.paths for copy in copies):
        problem = f"the working copy of {run!r:.140} is in a task pod, where this command cannot delete it"
        hint = "revoke its study, or pause the site"
        if not paths:
            raise ConfigError(problem, hint=hint)
        console.warn(f"{problem}; {hint}")
    freed_bytes = sum(map(size_bytes, paths))
    for path in paths:
        try:
            while os.path.lexists(path):
                with contextlib.suppress(FileNotFoundError):  # the runner may be deleting it too
                    remove_tree(path)
        except OSError as err:
            raise StorageError(f"cannot delete {path}: {err.strerror}") from err
    console.say(f"deleted {console.human_bytes(freed_bytes)} of site state")


@app.command("delete-digests")
def _delete_digests(
    dataset: Annotated[str, typer.Argument(help="The dataset, as fl site state list shows it.")],
    home: HomeOption = None,
) -> None:
    """Delete a dataset's digests, also those under its former names.

    The next exact answer is then not compared with the earlier ones, so it can reveal a small change.
    """
    from edge.owner.approvals import dataset_identity
    from edge.runner.holds import data_versions

    site = home_of(home)
    site.site()
    in_use = {identity.name for identity in dataset_identity.peek(site) if identity.is_offered} - {dataset}
    wanted = dataset_identity.names_of(site, dataset) - in_use  # a former name may now be another dataset's
    names = [stored.dataset for stored in data_versions.stored(site) if (stored.dataset or DEFAULT_DATASET) in wanted]
    if not names:
        raise ConfigError(f"the dataset {dataset!r:.140} has no digests at this site", hint="fl site state list")
    for name in names:
        data_versions.forget(site, name)
    console.say(f"deleted the digests of {dataset}; its next answer is not compared with them")
    if others := [stored.dataset or DEFAULT_DATASET for stored in data_versions.stored(site)]:
        console.say(f"the digests of {', '.join(others)} remain, and may have the same people")
