"""``fl run sweep``: submits the variants of a run file's ``[sweep]`` as ordinary runs, and compares them.

``plan`` enumerates them, and ``execution`` submits, resumes and follows them.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands.options import AsJson, Overrides
from server.commands.connect import Dataset, Project, Purpose
from server.commands.options import Centre


def sweep(
    file: Annotated[Path, typer.Argument(metavar="FILE.toml", help="A run file with a sweep table.")],
    *,
    out: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Records the runs, and gets their report. [dim]default: FILE-sweep[/]"),
    ] = None,
    seeds: Annotated[
        str | None, typer.Option(metavar="SEEDS", help="Override the file's seeds: 1,2,3 or 1-10.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the runs and their privacy cost.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Spend the privacy budget without asking.")] = False,
    follow: Annotated[bool, typer.Option("--follow/--detach", help="Whether to wait until the runs end.")] = True,
    overrides: Overrides = None,
    project: Project = None,
    sites: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE", help="Only sites with this label; repeatable.")
    ] = None,
    dataset: Dataset = None,
    purpose: Purpose = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Run folds, seeds or a sweep at the sites, and compare them.

    Each variant is an ordinary run. Repeat the command to follow the same runs again, to resume those that have failed
    or were stopped, and to add new variants. If a run fails, the others continue and the command exits with status 1.
    """
    from fl.runfile import raw_tables, sweep
    from server.commands.run import run_submission
    from server.commands.run.sweep import execution, plan

    chosen_seeds = None if seeds is None else sweep.parse_seeds(seeds)
    variants = plan.variants(file, raw_tables.settings(overrides or []), chosen_seeds)
    variants = plan.prepared(variants, file, is_local=centre.is_local_federation, dataset=dataset, purpose=purpose)
    directory = out or Path(f"{file.stem}-sweep")
    record = execution.Record.read(directory)
    for line in plan.describe(variants, submitted=record.runs):
        console.say(line)
    if dry_run:
        if as_json:
            console.print_json(plan.as_dict(variants))
        return
    if not yes and any(variant.config.privacy and variant.name not in record.runs for variant in variants):
        execution.confirm()
    submission = run_submission.submission(sites=sites or [], at=None, project=project)
    with centre.client() as client:
        execution.submit(client, record, variants, file, submission)
        if not follow:
            console.say("to follow and compare the runs, repeat the command without --detach")
            if as_json:
                console.print_json(plan.as_dict(variants) | {"runs": execution.states(client, record, variants)})
            return
        try:
            execution.follow(client, record, variants)
        except KeyboardInterrupt:
            console.say(f"the runs continue; to follow them again, repeat the command with --out {_quoted(directory)}")
            raise
        execution.report(client, record, variants, as_json=as_json)


def _quoted(directory: Path) -> str:
    return shlex.quote(str(directory))
