"""``fl model export``: writes a trained model as one ONNX file with its preprocessing and manifest."""

from __future__ import annotations

import contextlib
import dataclasses
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.errors import ConfigError, StorageError
from fl.system.files.file_errors import writing
from fl.system.machine import memory
from fl.system.processes.fork_server import skip_torch_finalizers
from server.commands import completion
from server.commands.options import Centre, connected

if TYPE_CHECKING:
    from fl.tasks.export.export_file import Exported
    from fl.tasks.export.saved_files import Saved
    from fl.workflows.export import ExportOptions, TrainedModel
    from server.client import Client

Code = Annotated[
    Path | None,
    typer.Option("--code", metavar="DIR", help="Run the model's custom task or script from this directory."),
]
Base = Annotated[
    Path | None, typer.Option("--base", metavar="DIR", help="The pretrained base model. [dim]default: task.base[/]")
]
Data = Annotated[
    list[Path] | None,
    typer.Option("--data", metavar="DIR", help="For a script: sample or generated data, laid out like a site's."),
]
Read = Annotated[
    list[Path] | None,
    typer.Option("--read", metavar="DIR", help="For a script: a directory without records that it may also read."),
]
TaskFile = Annotated[
    Path | None,
    typer.Option(
        "--task", metavar="FILE.toml", help="For a Flower app's model: a file with a task of the same network."
    ),
]


@connected
def export(
    source: Annotated[
        str,
        typer.Argument(
            metavar="SOURCE",
            help="A model's number or alias, or the journal of a run or simulation.",
            autocompletion=completion.models,
        ),
    ],
    out: Annotated[Path, typer.Argument(metavar="FILE", help="An .onnx file, or a script's own format.")],
    force: Annotated[bool, typer.Option("--overwrite", help="Replace the output file if it exists.")] = False,
    code: Code = None,
    base: Base = None,
    task_file: TaskFile = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    project: Annotated[str | None, typer.Option("--project", help="The project of the alias.")] = None,
    data: Data = None,
    read: Read = None,
) -> None:
    """Export a model with its preprocessing as one ONNX file.

    The file is verified against the task's evaluation. A journal directory needs no centre. A script's own export can
    also write a Keras file or a PEFT adapter.
    """
    memory.raise_gc_threshold()
    if code is None:
        memory.skip_gc_at_exit()
    from fl.workflows import export as workflow

    if out.is_dir():
        raise ConfigError(f"{out} is a directory", hint=f"name a file, such as {out / 'model.onnx'}")
    if out.exists() and not force:
        raise ConfigError(f"{out} already exists", hint="choose another name, or add --overwrite")
    options = workflow.ExportOptions(
        code=code, base=base, task_file=task_file, data=tuple(data or ()), read=tuple(read or ())
    )
    connection = contextlib.nullcontext() if _is_journal(source) else centre.client()
    with connection as client, _trained(client, source, project) as trained:
        if trained.is_script and out.suffix.lower() != ".onnx":
            with console.busy(f"exporting {source}"):
                saved = workflow.save(trained, out, options)
            _report_saved(saved, trained, as_json=as_json)
            return
        with console.busy(f"exporting {source}"):
            exported = workflow.export(trained, out, options)
    skip_torch_finalizers()
    if not exported.is_preprocessing_verified:
        console.warn("the task's serving module has no examples, so its preprocessing was not compared with evaluation")
    lineage = exported.manifest.lineage
    if lineage["epsilon"] is not None and lineage.get("is_simulated"):
        console.warn("a simulation derives its noise from the run's seed, so this model's ε is not a privacy guarantee")
    if as_json:
        console.print_json(dataclasses.asdict(exported) | {"path": str(out)})
        return
    manifest = exported.manifest
    inputs = len(manifest.inputs)
    number = "regression" if manifest.output == "value" else f"output {manifest.output}"
    output = f"{len(manifest.classes)} classes" if manifest.classes else number
    output = ", ".join(f"output {spec.name} {list(spec.shape)}" for spec in manifest.outputs) or output
    of_round = f"round {lineage['round']}, " if lineage["round"] else ""
    reference = "the fitted model" if (trained.config or {}).get("analysis") is not None else "torch"
    reference = "the script's model" if trained.is_script else reference
    if point := manifest.operating_point:
        output += f", threshold {point.threshold if point.probability is None else point.probability:.6g}"
    privacy = "" if lineage["epsilon"] is None else f", ε = {lineage['epsilon']:.3g}"
    console.say(
        f"wrote {out} ({console.human_bytes(exported.size_bytes)}): run {lineage['run']}, {of_round}"
        f"{inputs} input{'s' * (inputs != 1)}, {output}{privacy}"
    )
    console.say(f"largest difference from {reference}: {exported.max_error:.1e}; sha256 {exported.digest}")


def _report_saved(saved: Saved, trained: TrainedModel, *, as_json: bool) -> None:
    if point := saved.operating_point:
        kind, value = ("score", point.threshold) if point.probability is None else ("probability", point.probability)
        console.warn(f"only ONNX stores the model's threshold; predict the second class from a {kind} of {value!r}")
    if as_json:
        console.print_json(dataclasses.asdict(saved) | {"path": str(saved.path), "lineage": trained.lineage})
        return
    console.say(f"wrote {saved.path} ({console.human_bytes(saved.size_bytes)}): run {trained.lineage['run']}")


def export_model(
    client: Client | None, source: str, out: Path, *, project: str | None = None, options: ExportOptions | None = None
) -> Exported:
    """Export a model in this process, and replace ``out`` atomically.

    Args:
        client: The control plane that has the model. With ``None``, ``source`` is a journal.
        source: A model's number or alias, or the path of a journal.
        out: The ONNX file.
        project: The project of an alias.
        options: Where the task's code and base model are.

    Raises:
        InputError: If there is no such model, or it cannot be exported.
    """
    from fl.workflows import export as workflow

    with _trained(client, source, project) as trained:
        return workflow.export(trained, out, options or workflow.ExportOptions())


@contextlib.contextmanager
def _trained(client: Client | None, source: str, project: str | None) -> Iterator[TrainedModel]:
    from fl.workflows.export import from_journal

    if client is None or "/" in source:
        yield from_journal(Path(source))
        return
    with tempfile.TemporaryDirectory(prefix="fl-export-") as directory:
        yield download(client, source, project, Path(directory, "model.safetensors"))


def _is_journal(source: str) -> bool:
    """Whether a source is a path. An alias has no slash, and a directory that is not a journal does not hide it."""
    from fl.journal.event_log import EVENTS

    return "/" in source or Path(source, EVENTS).is_file()


def download(client: Client, reference: str, project: str | None, path: Path) -> TrainedModel:
    from fl.workflows.export import TrainedModel
    from server.commands.model.model_client import run_file

    model = client.model(reference, project=project)
    with writing(path):
        fetch(client, model.number, model.digest, path)
    return TrainedModel(
        path=path,
        config=None if model.app else run_file(client, model),
        epsilon=model.app.epsilon if model.app else model.metrics.get("training", {}).get("epsilon"),
        guarantee=model.guarantee,
        lineage={"model": model.number, "run": model.run, "round": model.round, "parameters_digest": model.digest},
    )


def fetch(client: Client, number: int, digest: str, path: Path) -> None:
    """Download a registered model and verify its digest.

    Raises:
        StorageError: If the file differs from the digest.
    """
    from fl.system.files.digests import is_intact

    with path.open("wb") as file:
        file.writelines(client.download(str(number)))
    if not is_intact(path, digest):
        raise StorageError("the downloaded file does not match the model's digest", hint="try again")
