"""``fl site personal``: list, evaluate, compare, export and delete the models that never leave this site."""

from __future__ import annotations

import datetime
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.config.names import printable
from fl.errors import ConfigError, StorageError

if TYPE_CHECKING:
    from edge.personal_models import PersonalModel

app = typer.Typer(help="Manage this site's personalised models and local baselines.", no_args_is_help=True)

NameArgument = Annotated[
    str, typer.Argument(help="The run's name or id, as list shows them; with --simulation, the site's name.")
]
SimulationOption = Annotated[
    Path | None, typer.Option(metavar="JOURNAL", help="Use the sites of this simulation instead of a real site.")
]
CodeOption = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR", help="The directory with a custom task's module, or its study's id. That code is then run."
    ),
]


@app.command("list")
def list_models(home: HomeOption = None, simulation: SimulationOption = None, as_json: AsJson = False) -> None:
    """List the personalised models.

    A run stores its model after the last round.
    """
    from fl.tasks.personalisation.description import read_description

    facts = []
    for model in _models(home, simulation):
        stored, description = model.stored, read_description(model.state)
        facts.append(
            {
                "name": model.name,
                "id": model.id,
                "dataset": stored.dataset,
                "task": description.task["name"] if description else "",
                "method": description.method if description else "(damaged)",
                "updated": f"{datetime.datetime.fromtimestamp(stored.used_s, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}",
            }
        )
    keys = [key for key in facts[0] if any(fact[key] for fact in facts)] if facts else []
    empty = "there is no personalised model; a run with [personalisation] stores one after its last round"
    print_rows(facts, keys, ([printable(fact[key]) for key in keys] for fact in facts), as_json=as_json, empty=empty)


@app.command()
def evaluate(
    name: NameArgument,
    code: CodeOption = None,
    home: HomeOption = None,
    simulation: SimulationOption = None,
    as_json: AsJson = False,
) -> None:
    """Evaluate a personalised model on the site's evaluation set.

    Uses the split and the metrics of its run. Nothing is sent to the centre.
    """
    result = _select(name, home, simulation).evaluate(code)
    rows = [(printable(metric), f"{value:.4f}") for metric, value in result.metrics.items()]
    cells = [("examples", str(result.num_examples)), *rows]
    print_rows({"examples": result.num_examples, "metrics": result.metrics}, ("", ""), cells, as_json=as_json)


@app.command("compare")
def _compare(
    name: NameArgument, home: HomeOption = None, simulation: SimulationOption = None, as_json: AsJson = False
) -> None:
    """Show how a run's federated model compares with this site's own.

    A run with a local baseline stores the comparison after its last round. The console shows it under Results.
    """
    from edge import comparisons, personal_models
    from fl.config import to_dict

    runs = personal_models.runs(None if simulation else home_of(home), simulation)
    views = {view.stored.path: view for view in comparisons.find(run.stored for run in runs)}
    compared = [run for run in runs if run.stored.path in views]
    if not any(name in (run.name, run.id) for run in compared):
        known = ", ".join(printable(run.name) for run in compared[:10]) or "none; a run needs [baseline]"
        raise ConfigError(f"there is no comparison of {name!r:.140}", hint=f"known: {known}")
    view = views[personal_models.select(compared, name).stored.path]
    if as_json:
        console.print_json({"sentences": view.sentences, **to_dict(view.comparison)})
        return
    for sentence in view.sentences:
        console.print_text(printable(sentence))
    if view.table:
        console.print_table(view.table.columns, view.table.rows)
    for note in view.notes:
        console.print_text(f"note: {printable(note)}")


@app.command()
def export(
    name: NameArgument,
    out: Annotated[Path, typer.Argument(metavar="FILE", help="The file to write: NAME.onnx or NAME.safetensors.")],
    code: CodeOption = None,
    home: HomeOption = None,
    simulation: SimulationOption = None,
) -> None:
    """Export a personalised model as ONNX or safetensors.

    The ONNX file is for fl model predict and fl model serve, and the safetensors file for fl.load_model. The model was
    trained on this site's records without differential privacy, so protect the file like them.
    """
    _select(name, home, simulation).export(out, code)
    console.say(f"wrote {out} ({console.human_bytes(out.stat().st_size)})")


@app.command()
def delete(name: NameArgument, home: HomeOption = None, simulation: SimulationOption = None) -> None:
    """Delete a personalised model, with its run's site state.

    Exported files are not deleted.
    """
    stored = _select(name, home, simulation).stored
    try:
        shutil.rmtree(stored.path)
    except OSError as err:
        raise StorageError(f"cannot delete {stored.path}: {err.strerror}") from err
    console.say(f"deleted the personalised model of {printable(name)} ({console.human_bytes(stored.size_bytes)})")


def _models(home: Path | None, simulation: Path | None) -> list[PersonalModel]:
    from edge import personal_models

    return personal_models.in_simulation(simulation) if simulation else personal_models.at_site(home_of(home))


def _select(name: str, home: Path | None, simulation: Path | None) -> PersonalModel:
    from edge.personal_models import select

    return select(_models(home, simulation), name)
