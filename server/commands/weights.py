"""Uploads the local weights that a run file names, before the run or its pipeline is submitted."""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl import console
from fl.config.names import printable
from fl.errors import TaskError
from fl.projects.script import is_script
from server.commands.base_upload import with_uploaded_base

if TYPE_CHECKING:
    from fl.runfile import RunConfig
    from server.client import Client

MIN_FROZEN_BYTES = 1 << 20
"""Fewer frozen parameters in an initial model are not worth a warning."""


def with_uploads(
    client: Client, tables: Mapping[str, Any], *, project: str | None, dry_run: bool = False
) -> dict[str, Any]:
    """Return a run file's tables, whose paths are absolute, with the centre's paths in place of local files.

    Raises:
        InputError: If a file cannot be converted, or the centre does not accept it.
    """
    tables = with_uploaded_base(client, tables, project=project, dry_run=dry_run)
    model = tables.get("run", {}).get("initial_model")
    if model and os.path.isfile(model):  # any other path is left to the centre
        tables["run"] = {
            **tables["run"],
            "initial_model": _initial_model(client, Path(model), project, dry_run=dry_run),
        }
    return tables


def check(config: RunConfig, directory: Path) -> None:
    """Convert the initial model as a submission would, and warn if it does not fit the model of a custom task.

    Raises:
        InputError: If a submission would refuse the file.
    """
    from fl.aggregation import data_checks
    from fl.tasks.weights import weight_files

    if not config.run.initial_model or not config.kind.has_rounds:
        return
    path = Path(config.run.initial_model)
    if not (weight_files.is_usable(path) or weight_files.needs_conversion(path)):
        console.warn(printable(f"run.initial_model: {path} is damaged or holds no weights, so it cannot be uploaded"))
        return
    converted = weight_files.converted(path)
    data_checks.check_initial_model(converted)
    has_fixed_shape = config.data is None
    builds_model = ":" in config.task["name"] and not is_script(config.task["name"])
    if builds_model and has_fixed_shape and importlib.util.find_spec("torch"):
        _warn_of_mismatch(config, directory, converted)


def _warn_of_mismatch(config: RunConfig, directory: Path, path: Path) -> None:
    from fl.arrays import ArrayFile
    from fl.runfile import options
    from fl.tasks import load_model, registry
    from fl.tasks.weights.frozen import base_of
    from fl.workflows import complete_model, standardisation

    with ArrayFile(path) as file:
        overrides = standardisation.of_model(file)
        is_sent_whole = complete_model.HEADER not in file.metadata and not base_of(dict(file.layout.entries))
    try:
        task = registry.create(config.task["name"], options(config.task), search_path=directory)
        model = load_model(task.with_options(overrides) if overrides else task, path, {})
    except TaskError as err:
        console.warn(printable(f"the task cannot load run.initial_model here: {err.message}"))
    except Exception as err:  # model() may need files that only the sites have
        console.warn(f"run.initial_model was not compared with the task's model(), which raised {type(err).__name__}")
    else:
        frozen_bytes = sum(4 * tensor.numel() for tensor in model.parameters() if not tensor.requires_grad)
        if is_sent_whole and frozen_bytes >= MIN_FROZEN_BYTES:
            console.warn(
                f"run.initial_model has {console.human_bytes(frozen_bytes)} of frozen parameters, which every round "
                "sends; to send them once, load them from task.base in model(), and set run.send_base = true"
            )


def _initial_model(client: Client, path: Path, project: str | None, *, dry_run: bool) -> str:
    from fl.aggregation import data_checks
    from fl.tasks.weights import adapters, weight_files

    adapters.refuse_peft_folder(path)
    # The local file may be only a placeholder for the centre's, because a submission needs the path to exist here.
    if not weight_files.needs_conversion(path) and client._centre_has(path, project, is_model=True):
        if client.me().name != "local":
            console.say(printable(f"note: run.initial_model is not uploaded; the centre reads its own {path}"))
        return str(path)
    converted = weight_files.converted(path)
    data_checks.check_initial_model(converted)
    return client.upload_file(converted, project=project, dry_run=dry_run, label=path.name)
