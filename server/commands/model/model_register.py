"""``fl model register``: adds a model that was trained elsewhere to the registry."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fl import console
from fl.commands.options import AsJson
from fl.errors import ConfigError, TaskError
from fl.system.files import check_exists
from fl.system.files.file_errors import reading
from server.commands.options import Centre

if TYPE_CHECKING:
    from fl.runfile import RunConfig
    from fl.workflows.imported_model import Supplied
    from server.client import Client
    from server.views.model.models import ModelRow


def register(
    weights: Annotated[
        Path, typer.Argument(metavar="WEIGHTS", help="A safetensors file, or a state dictionary from torch.save.")
    ],
    file: Annotated[Path, typer.Argument(metavar="RUN.toml", help="A run file whose task or script builds the model.")],
    threshold: Annotated[
        float | None, typer.Option(help="The probability from which it predicts the second of two classes.")
    ] = None,
    score_threshold: Annotated[
        float | None, typer.Option(help="The same for log odds, or for a script's own score.")
    ] = None,
    preprocessing: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.json", help="The statistics of its training: task.scale, or a script's pooled values."
        ),
    ] = None,
    project: Annotated[str | None, typer.Option("--project", help="The model's project.")] = None,
    note: Annotated[str, typer.Option(help="Where the model comes from.")] = "",
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Register a model that was trained elsewhere.

    Nothing is trained, and no site is asked. The model can then be evaluated, exported and released like any other.
    """
    from fl.config.toml import read_toml
    from fl.workflows.imported_model import Supplied
    from server.commands.run.run_client import as_plain

    check_exists(weights, file, preprocessing)
    values = _read_preprocessing(preprocessing) if preprocessing else None
    supplied = Supplied(threshold=threshold, score_threshold=score_threshold, preprocessing=values)
    with centre.client() as client:
        model = register_file(client, weights, read_toml(file), file, supplied, project=project, note=note)
    if as_json:
        console.print_json(as_plain(model))
        return
    console.say(f"registered {weights} as model {model.number}; next: fl model evaluate {model.number}")


def register_file(
    client: Client, weights: Path, tables: Any, file: Path, supplied: Supplied, *, project: str | None, note: str
) -> ModelRow:
    """Check and upload the weights, and register them with the tables and the code of the run file at ``file``.

    Raises:
        InputError: If they do not fit the task, or a value is invalid.
        RefusedError: If the user may not submit code.
    """
    from fl.runfile import RunConfig, raw_tables
    from fl.tasks.weights import weight_files
    from fl.workflows import imported_model
    from server import journals
    from server.commands import weights as uploads
    from server.commands.run import run_submission

    changes = {"run.initial_model": str(weight_files.converted(weights).resolve())}
    loaded = RunConfig.from_dict(raw_tables.plain(raw_tables.overridden(RunConfig, tables, changes)))
    config = journals.prepare(loaded, file, for_centre=True)
    directory = file.resolve().parent
    _check_fit(config, directory, imported_model.header_of(config, supplied), weights)
    code = run_submission.task_code(client, config, directory)
    uploaded = uploads.with_uploads(client, config.to_dict(), project=project)
    given = {key: value for key, value in dataclasses.asdict(supplied).items() if value is not None}
    return client.register_model(config=uploaded, **given, **code, **run_submission.given(project=project, note=note))


def _check_fit(config: RunConfig, directory: Path, header: dict[str, str], weights: Path) -> None:
    """Refuse weights that a built-in task cannot load. Other tasks may need files that only the sites have."""
    import importlib.util

    from fl.runfile import options
    from fl.tasks import registry
    from fl.workflows import standardisation
    from server.commands import weights as uploads

    name = config.task["name"]
    if ":" in name:
        uploads.check(config, directory)
    elif "base" not in config.task and importlib.util.find_spec("torch"):
        from fl.tasks import load_model

        overrides = json.loads(header.get(standardisation.HEADER, "{}"))
        task = registry.create(name, options(config.task) | overrides, search_path=directory)
        try:
            load_model(task, Path(config.run.initial_model or ""), {})
        except TaskError as err:
            hint = "the run file's [task] must build the same network, with the same names of tensors"
            raise ConfigError(f"{weights} does not fit the task {name}: {err.message}", hint=hint) from err


def _read_preprocessing(path: Path) -> dict[str, Any]:
    with reading(path, ConfigError):
        content = path.read_bytes()
    try:
        values = json.loads(content)
    except (ValueError, RecursionError):
        values = None
    if not isinstance(values, dict):
        raise ConfigError(f"{path} is not a JSON object", hint='write, for example, {"scale": {"age": [61.5, 15.1]}}')
    return values
