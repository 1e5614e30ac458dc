"""``fl model``: the model registry's commands to list, download, evaluate, promote and roll back models."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_result, print_rows
from fl.errors import ConfigError
from fl.system.files.file_errors import writing
from server.commands import completion, retention
from server.commands.connect import Dataset, Purpose, Sites
from server.commands.model import (
    erasure,
    model_export,
    model_predict,
    model_register,
    model_release,
    model_serve,
    model_status,
)
from server.commands.options import Centre, ConnectedGroup, UsedDataset, UsedSite

app = ConnectedGroup(help="Evaluate, promote, export, serve and release models.", no_args_is_help=True)

Reference = Annotated[
    str, typer.Argument(metavar="MODEL", help="A model's number, or an alias.", autocompletion=completion.models)
]
AnyModel = Annotated[
    str,
    typer.Argument(
        metavar="MODEL",
        help="A model's number, an alias, or a checkpoint: RUN@ROUND.",
        autocompletion=completion.models,
    ),
]
Masked = Annotated[
    bool | None,
    typer.Option(
        "--secagg/--no-secagg", help="Reveal only the total. Default: yes, unless the run has secagg = false."
    ),
]
Project = Annotated[
    str | None, typer.Option("--project", help="Only this project; needed if several of yours have the alias.")
]
QueryProject = Annotated[
    str | None, typer.Option("--project", help="The project of the query and of aliases. [dim]default: the model's[/]")
]
Alias = Annotated[
    str, typer.Argument(metavar="NAME", help="The alias, such as production.", autocompletion=completion.aliases)
]


@app.command("list")
def list_models(
    run: Annotated[str, typer.Option(help="Only models of this run.")] = "",
    limit: Annotated[int, typer.Option(min=1, help="Maximum number of models.")] = 50,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    project: Project = None,
    *,
    site: UsedSite = "",
    dataset: UsedDataset = "",
) -> None:
    """List models, newest first."""
    from fl.secagg.roster import iso
    from server.commands.run.run_client import as_plain
    from server.commands.run.run_submission import given

    with centre.client() as client:
        if site or dataset:
            derived = client.derived(site=site, dataset=dataset).models
            if run or project:
                selected = {model.number for model in client.models(**given(run=run, project=project))}
                derived = tuple(entry for entry in derived if entry.model.number in selected)
            erasure.print_derived(derived, limit=limit, as_json=as_json)
            return
        found = client.models(limit=limit, **given(run=run, project=project))
        if run and not found and not as_json:
            from server.commands.model.model_client import check_has_model

            check_has_model(client.run(run))
    rows = [
        (
            str(model.number),
            ", ".join(model.aliases),
            model.run,
            str(model.round or ""),
            f"{model.parameters:,}" if model.round or model.is_imported else "",
            "erased" if model.erased else console.human_bytes(model.size_bytes),
            iso(model.created_s),
            model.project,
        )
        for model in found
    ]
    columns = ["model", "aliases", "run", "round", "parameters", "size", "created", "project"]
    print_rows(as_plain(found), columns, rows, as_json=as_json)


@app.command()
def show(reference: Reference, centre: Centre = Centre(), as_json: AsJson = False, project: Project = None) -> None:
    """Show a model's card.

    Includes its data, metrics, privacy, evaluations, votes, lineage, aliases and releases.
    """
    from server.commands.model import model_card

    with centre.client() as client:
        model_card.show(client, reference, project=project, as_json=as_json)


@app.command()
def download(
    reference: Reference,
    out: Annotated[Path, typer.Argument(metavar="FILE", help="Output file; must not exist.")],
    centre: Centre = Centre(),
    project: Project = None,
) -> None:
    """Download a model as safetensors and verify its digest."""
    with centre.client() as client:
        model = client.model(reference, project=project)
        part = out.with_name(f".{out.name}.part")
        if out.exists():
            raise ConfigError(f"{out} already exists", hint="choose another name, or remove the file")
        try:
            with writing(out):
                model_export.fetch(client, model.number, model.digest, part)
                part.replace(out)
        finally:
            part.unlink(missing_ok=True)
    console.say(f"wrote {out}: model {model.number} of {model.describe_origin()}")


app.command()(model_register.register)
app.command()(model_export.export)
app.command()(model_predict.predict)


@app.command()
def evaluate(
    reference: AnyModel,
    beside: Annotated[
        str | None,
        typer.Option("--against", metavar="MODEL", help="A second model to evaluate on the same data."),
    ] = None,
    sites: Sites = "",
    secagg: Masked = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    project: QueryProject = None,
    dataset: Dataset = None,
    purpose: Purpose = None,
    *,
    intervals: Annotated[
        bool | None,
        typer.Option(
            "--intervals/--no-intervals",
            help="Add confidence intervals, and a paired test with --against. [dim]default: as the model's run[/]",
            show_default=False,
        ),
    ] = None,
    test: Annotated[bool, typer.Option("--test", help="Use the sets of the run's final test.")] = False,
    external: Annotated[
        str | None,
        typer.Option(metavar="SITE", help="Test at a site that has not trained: on all its examples, without masks."),
    ] = None,
) -> None:
    """Evaluate a model on the sites' current data."""
    from server.commands import data_client
    from server.commands.model import model_client

    references = [reference, beside] if beside else [reference]
    chosen, scope = data_client.parse_sites(sites), model_client.Scope(project, dataset, purpose)
    if external and (test or beside or chosen or secagg):
        hint = "leave out --test, --against, --sites and --secagg"
        raise ConfigError("--external tests one model at one site, without masks", hint=hint)
    with centre.client() as client:
        models, found = model_client.evaluate(
            client,
            references,
            sites=[external] if external else chosen,
            secagg=secagg,
            scope=scope,
            intervals=intervals,
            on="external" if external else "test" if test else None,
        )
    print_result(found, lambda: model_client.show(models, found), as_json=as_json)


@app.command()
def vote(
    reference: AnyModel,
    sites: Sites = "",
    secagg: Masked = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    project: QueryProject = None,
    dataset: Dataset = None,
    purpose: Purpose = None,
) -> None:
    """Let sites vote on a model.

    Each site checks the model on its own data against its owner's acceptance thresholds.
    """
    from server.commands import data_client
    from server.commands.model import model_client

    chosen, scope = data_client.parse_sites(sites), model_client.Scope(project, dataset, purpose)
    with centre.client() as client:
        found = model_client.vote(client, reference, sites=chosen, secagg=secagg, scope=scope)
    print_result(found, lambda: model_client.show_vote(found), as_json=as_json)


@app.command()
def gate(
    reference: Reference,
    file: Annotated[Path, typer.Argument(metavar="GATE.toml", help="The thresholds to meet.")],
    against: Annotated[str | None, typer.Option(metavar="MODEL", help="A model to compare with.")] = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    secagg: Masked = None,
    project: QueryProject = None,
    dataset: Dataset = None,
    purpose: Purpose = None,
) -> None:
    """Check a model against the thresholds of a gate file.

    Exits with status 2 if a threshold is not met. With --json it prints a list of checks, or an object for an error.
    """
    from server.commands.model import model_gate as gates
    from server.commands.model.model_client import Scope

    criteria = gates.read(file)
    with centre.client() as client:
        verdicts = gates.check_gate(
            client, reference, criteria, against=against, secagg=secagg, scope=Scope(project, dataset, purpose)
        )
    with gates.single_json_document(as_json=as_json):
        gates.enforce(verdicts, reference, as_json=as_json)


@app.command()
def promote(
    reference: Reference,
    alias: Alias,
    gate_file: Annotated[
        Path | None,
        typer.Option(
            "--gate", metavar="GATE.toml", help="Require this gate; the alias's current model is the baseline."
        ),
    ] = None,
    centre: Centre = Centre(),
    secagg: Masked = None,
    project: Project = None,
    dataset: Dataset = None,
    purpose: Purpose = None,
    expect: Annotated[
        str | None, typer.Option(metavar="MODEL", help="Fail unless the alias is at this model number, or at none.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Point an alias of the model's project at the model.

    The model's file is copied into the registry, so it is kept even if its run is removed. Exits with status 2 if
    the gate is not passed, and with status 1 if the alias has moved in the meantime.
    """
    from server.commands.model import model_gate as gates
    from server.commands.model.model_client import Scope

    if gate_file is None and (dataset is not None or purpose is not None):
        raise ConfigError("--dataset and --purpose apply to the queries of a gate", hint="add --gate GATE.toml")
    criteria, expected = gates.read(gate_file) if gate_file else None, gates.parse_expected(expect)
    with centre.client() as client:
        model, scope = client.model(reference, project=project), Scope(project, dataset, purpose)
        gates.promote(client, model, alias, criteria, expected=expected, secagg=secagg, scope=scope, as_json=as_json)


@app.command()
def rollback(alias: Alias, centre: Centre = Centre(), project: Project = None) -> None:
    """Point an alias at its previous model.

    If the model that it leaves was released, that release is withdrawn, and sites return to the version they retained.
    """
    from server.commands.model import release_client

    with centre.client() as client:
        before = release_client.live_releases(client, alias, project)
        client.roll_back_alias(alias, project=project)
        model = client.model(alias, project=project)
        console.say(f"{alias} is model {model.number} again, of {model.describe_origin()}")
        release_client.report_rollback(client, before, model)


app.command()(model_release.key)
app.command()(model_release.release)
app.command()(model_status.status)
app.command()(model_release.withdraw)
app.command("continue")(model_release.continue_rollout)
app.command()(model_serve.serve)
app.command("delete")(retention.delete_models)
app.command()(erasure.erase)
