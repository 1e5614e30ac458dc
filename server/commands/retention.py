"""``fl run delete``, ``fl model delete`` and ``fl run retention``."""

from __future__ import annotations

import dataclasses
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from fl import console
from fl.commands.options import AsJson
from fl.errors import ConfigError, RefusedError
from fl.system.error_details import (
    RetryAfter,
    detail_of,
)
from server.commands import completion
from server.commands.options import Centre, connected

if TYPE_CHECKING:
    from server.settings.retention import RetentionConfig
    from server.views.retention import Deletion

_Result = TypeVar("_Result")

Yes = Annotated[bool, typer.Option("--yes", help="Delete without a prompt.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Only show what would be deleted, and the space freed.")]


@connected
def delete_runs(
    references: Annotated[
        list[str], typer.Argument(metavar="RUN...", help="Names of finished runs.", autocompletion=completion.runs)
    ],
    yes: Yes = False,
    dry_run: DryRun = False,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Delete finished runs; their registered models remain.

    If one of the runs cannot be deleted, none is.
    """
    with centre.client() as client:
        planned = [client.delete_run(Path(reference).name or reference, dry_run=True) for reference in references]
        _delete(planned, client.delete_run, yes=yes, dry_run=dry_run, as_json=as_json)


@connected
def delete_models(
    numbers: Annotated[list[int], typer.Argument(metavar="MODEL...", min=1, help="Model numbers.")],
    yes: Yes = False,
    dry_run: DryRun = False,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Delete models that never had an alias or a release.

    The ancestors of a model that had one cannot be deleted either. A model's number is never reused.
    """
    with centre.client() as client:
        planned = [client.delete_model(number, dry_run=True) for number in numbers]
        _delete(planned, lambda name: client.delete_model(int(name)), yes=yes, dry_run=dry_run, as_json=as_json)


@connected
def retention(
    max_age_days: Annotated[float | None, typer.Option(help="Try this retention.max_age_days.")] = None,
    keep_last: Annotated[int | None, typer.Option(help="Try this retention.keep_last.")] = None,
    model_max_age_days: Annotated[float | None, typer.Option(help="Try this retention.model_max_age_days.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=1000, help="Maximum number of rows.")] = 50,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Preview what the retention policy would delete now.

    The options try other values than those in server.toml. This command deletes nothing.
    """
    with centre.client() as client:
        found = client.retention(
            max_age_days=max_age_days, keep_last=keep_last, model_max_age_days=model_max_age_days, limit=limit
        )
    if as_json:
        console.print_json(dataclasses.asdict(found))
        return
    if not found.policy.deletes_runs and found.policy.model_max_age_days is None:
        console.say("the retention policy is off; preview one with --max-age-days or --keep-last")
        return
    console.say(f"policy: {_settings(found.policy)}")
    if found.deletions:
        _print_table(found.deletions)
    summary = f"would delete {_count(found.runs, 'run')} and {_count(found.models, 'model')}"
    shown = "" if len(found.deletions) == found.runs + found.models else f" for the first {len(found.deletions)}"
    console.say(f"{summary}, and free {_freed(found.deletions)}{shown}")


def _delete(
    planned: Sequence[Deletion], delete: Callable[[str], Deletion], *, yes: bool, dry_run: bool, as_json: bool
) -> None:
    planned = list({deletion.name: deletion for deletion in planned}.values())
    new = [deletion for deletion in planned if not deletion.was_deleted]
    subject = _count(len(new), planned[0].kind)
    if new and not dry_run and not yes and not sys.stdin.isatty():
        raise ConfigError(f"deleting {subject} needs confirmation", hint="add --yes, or --dry-run to see the effect")
    if new and (dry_run or not yes) and not as_json:
        _print_table(new)
    if new and not dry_run and not yes:
        typer.confirm(f"Delete {subject} and free {_freed(new)}? This cannot be undone.", abort=True, err=True)
    results = []
    for deletion in planned:
        results.append(deletion if dry_run else within_rate_limit(delete, deletion.name))
        if not as_json and (deletion.was_deleted or not dry_run):
            console.say(_outcome(results[-1]))
    if as_json:
        console.print_json([dataclasses.asdict(result) for result in results])
    elif dry_run:
        console.say(f"would delete {subject} and free {_freed(new)}")


def within_rate_limit(delete: Callable[[str], _Result], name: str) -> _Result:
    """Wait when a long list exceeds ``access.writes_per_minute``."""
    while True:
        try:
            return delete(name)
        except RefusedError as err:
            if not (retry := detail_of(err, RetryAfter)):
                raise
            time.sleep(max(retry.delay_s, 1))


def _outcome(deletion: Deletion) -> str:
    if deletion.was_deleted:
        return f"{deletion.kind} {deletion.name} is already deleted"
    freed = f"{_freed([deletion])} {'will be freed in the background' if deletion.is_pending else 'freed'}"
    retained = f"; kept model {', '.join(map(str, deletion.kept_models))}" if deletion.kept_models else ""
    if deletion.kind == "model" and not deletion.freed_bytes:
        return f"deleted model {deletion.name}; its checkpoint remains until its run is deleted"
    return f"deleted {deletion.kind} {deletion.name}: {freed}{retained}"


def _print_table(deletions: Sequence[Deletion]) -> None:
    rows = [
        (
            deletion.name if deletion.kind == "run" else f"model {deletion.name}",
            deletion.project,
            time.strftime("%Y-%m-%d", time.gmtime(deletion.finished_s)),
            _freed([deletion]),
            ", ".join(map(str, deletion.kept_models)),
        )
        for deletion in deletions
    ]
    console.print_table(("name", "project", "finished", "frees", "keeps models"), rows)


def _settings(policy: RetentionConfig) -> str:
    values = dataclasses.asdict(policy).items()
    return ", ".join(
        f"{key} = {value:g}" if isinstance(value, float) else f"{key} = {value}" for key, value in values if value
    )


def _freed(deletions: Sequence[Deletion]) -> str:
    return console.human_bytes(sum(deletion.freed_bytes for deletion in deletions))


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"
