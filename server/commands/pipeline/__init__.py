"""``fl pipeline``: the options of its commands. ``pipeline_client`` implements them."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.config import names
from fl.errors import ConfigError
from server.commands.model.model_export import Base, Code
from server.commands.model.model_release import PasswordFile, read_password
from server.commands.options import Centre, ConnectedGroup

app = ConnectedGroup(help="Retrain, gate and promote models on a schedule.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="NAME", help="The pipeline.")]
Project = Annotated[
    str | None, typer.Option("--project", help="The pipeline's project; needed if several of yours have the name.")
]

DEFAULT_ALIAS = "production"


@app.command()
def apply(
    path: Annotated[Path, typer.Argument(metavar="DIR", help="A directory of pipeline files, or one such file.")],
    prune: Annotated[
        bool, typer.Option("--prune", help="Delete the pipelines of this project and source that DIR lacks.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Validate and show the changes only.")] = False,
    project: Annotated[
        str | None, typer.Option("--project", help="Their project. [dim]default: your only project, or default[/]")
    ] = None,
    source: Annotated[
        str | None, typer.Option(metavar="TEXT", help="What manages them. [dim]default: DIR's Git remote and path[/]")
    ] = None,
    revision: Annotated[
        str | None, typer.Option(metavar="TEXT", help="The revision to record. [dim]default: DIR's Git commit[/]")
    ] = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Create or update pipelines from files, and show the changes.

    If any file is invalid, nothing is applied. You become the author of the pipelines: they run with your permissions.
    """
    from server.commands import weights
    from server.commands.pipeline import pipeline_client, pipeline_files

    found = pipeline_files.read(path)
    if prune and not path.is_dir():
        raise ConfigError("--prune needs a directory", hint="with one file, it would delete all the other pipelines")
    if not (found.definitions or found.problems or prune):
        raise ConfigError(f"{path} has no pipeline files", hint="they end in .toml; subdirectories are not searched")
    files = [*map(Path, found.files.values()), *found.referenced]
    default_source, commit = pipeline_files.origin(path if path.is_dir() else path.parent, files)
    with pipeline_client.reporting(found.problems), centre.client() as client:
        dry_run = dry_run or bool(found.problems)  # still collects the errors that only the centre can find
        for definition in found.definitions.values():
            if definition.get("run"):
                definition["run"] = weights.with_uploads(client, definition["run"], project=project, dry_run=dry_run)
        applied = client.apply_pipelines(
            found.definitions,
            project=project,
            source=default_source if source is None else source,
            revision=commit if revision is None else revision,
            prune=prune,
            dry_run=dry_run,
            files=found.files,
        )
    pipeline_client.print_applied(applied, found.unused, as_json=as_json)


@app.command("list")
def list_pipelines(
    project: Annotated[str | None, typer.Option("--project", help="Only this project's.")] = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """List pipelines with their next and latest executions."""
    from server.commands.pipeline import pipeline_client

    with centre.client() as client:
        pipeline_client.print_list(client.pipelines(project=project), as_json=as_json)


@app.command()
def show(
    name: Name,
    number: Annotated[int | None, typer.Argument(metavar="[EXECUTION]", min=1, help="An execution's number.")] = None,
    project: Project = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Show a pipeline's status and definition, or one execution."""
    from server.commands.pipeline import pipeline_client

    with centre.client() as client:
        if number is None:
            pipeline_client.print_pipeline(client.pipeline(name, project=project), as_json=as_json)
        else:
            pipeline_client.print_execution(client.execution(name, number, project=project), as_json=as_json)


@app.command()
def history(
    name: Name,
    limit: Annotated[int, typer.Option(min=1, help="How many executions to list.")] = 20,
    project: Project = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """List a pipeline's executions, newest first."""
    from server.commands.pipeline import pipeline_client

    with centre.client() as client:
        rows = client.executions(names.PIPELINE.check(name), project=project, limit=limit)
    pipeline_client.print_history(name, rows, as_json=as_json)


@app.command()
def trigger(
    name: Name,
    idempotency_key: Annotated[
        str | None, typer.Option(metavar="KEY", help="Repeating a key returns its execution, and starts no other.")
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Train even if there is less than min_new_data.")] = False,
    wait: Annotated[
        bool, typer.Option("--follow", help="Wait for the result; fail if it is rejected, failed or cancelled.")
    ] = False,
    project: Project = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Start an execution of a pipeline now."""
    from server.commands.pipeline import pipeline_client

    with centre.client() as client:
        row = client.trigger_pipeline(name, project=project, idempotency_key=idempotency_key, force=force)
        pipeline_client.follow(client, row, wait=wait, as_json=as_json)


@app.command()
def cancel(
    name: Name,
    number: Annotated[
        int | None, typer.Argument(metavar="[EXECUTION]", min=1, help="By default, the unfinished execution.")
    ] = None,
    project: Project = None,
    centre: Centre = Centre(),
) -> None:
    """Cancel a pipeline's execution, and stop its runs."""
    with centre.client() as client:
        row = client.cancel_execution(name, number, project=project)
    console.say(f"cancelled execution {row.number} of {name}")


@app.command()
def suspend(
    name: Name,
    reason: Annotated[str, typer.Option(metavar="TEXT", help="Why; shown with the pipeline.")] = "",
    project: Project = None,
    centre: Centre = Centre(),
) -> None:
    """Disable a pipeline's schedule and triggers.

    A running execution continues.
    """
    with centre.client() as client:
        client.suspend_pipeline(name, project=project, reason=reason)
    console.say(f"suspended {name}")


@app.command()
def resume(name: Name, project: Project = None, centre: Centre = Centre()) -> None:
    """Enable a suspended pipeline again.

    Its author stays the same, and the scheduled times during the suspension are not caught up.
    """
    from server.commands.pipeline import pipeline_client

    with centre.client() as client:
        client.resume_pipeline(name, project=project)
        row = client.pipeline(name, project=project).row
    console.say(f"resumed {name}; next execution: {pipeline_client.next_execution(row)}")


@app.command()
def delete(name: Name, project: Project = None, centre: Centre = Centre()) -> None:
    """Delete a pipeline, but not its runs and models."""
    with centre.client() as client:
        last = client.pipeline(name, project=project).row.last
        client.delete_pipeline(name, project=project)
    console.say(f"deleted {name}")
    if last and last.finished_s is None:
        console.say(f"execution {last.number} continues; to end it, run: fl pipeline cancel {name}")


@app.command()
def release(
    key_file: Annotated[Path, typer.Option("--key", metavar="FILE", help="The private key, from fl model key.")],
    name: Annotated[
        str | None, typer.Argument(metavar="[NAME]", help="The pipeline; by default, all of the project.")
    ] = None,
    aliases: Annotated[
        list[str] | None,
        typer.Option("--alias", metavar="ALIAS", help=f"Sign only this; repeatable. [dim]default: {DEFAULT_ALIAS}[/]"),
    ] = None,
    project: Annotated[str, typer.Option("--project", help="Sign only for this project.")] = "default",
    definitions: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Sign only for executions whose definition matches these pipeline files."),
    ] = None,
    watch: Annotated[bool, typer.Option("--watch", help="Keep running, and release each later promotion.")] = False,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="Do not follow the rollouts.")] = False,
    password_file: PasswordFile = None,
    base: Base = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    *,
    code: Code = None,
) -> None:
    """Sign and roll out the models that pipelines have promoted.

    The key is used only on this computer. The command is idempotent, and succeeds if no execution waits for a release.
    """
    from fl.secagg.storage import read_identity
    from fl.system.files import check_exists
    from fl.system.processes.supervision import interrupt_on_signals
    from server.commands.model import release_client
    from server.commands.pipeline import pipeline_releaser
    from server.commands.run.run_client import as_plain

    if watch and as_json:
        raise ConfigError("--watch and --json exclude each other", hint="fl pipeline history NAME --json")
    scope = pipeline_releaser.Scope(
        project=names.PROJECT.check(project),
        aliases=tuple(names.MODEL.check(alias) for alias in aliases or [DEFAULT_ALIAS]),
        pipeline=None if name is None else names.PIPELINE.check(name),
        definitions=definitions,
    )
    check_exists(code)
    scope.read_definitions()  # so that invalid files fail now, not at the next promotion
    key = read_identity(key_file, "release", read_password(password_file)).key
    with centre.client() as client:
        releaser = pipeline_releaser.Releaser(client, key, scope, release_client.Source(base=base, code=code))
        if watch:
            with interrupt_on_signals():
                releaser.watch()
        rows = releaser.release_waiting()
        if not detach:
            rows = [release_client.follow(client, row) for row in rows]
    if as_json:
        console.print_json(as_plain(rows))
