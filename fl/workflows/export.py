"""Exports a run's model: finds its parameters and lineage, and rebuilds the task that trained it."""

from __future__ import annotations

import contextlib
import dataclasses
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.aggregation import ancestry
from fl.analyses import Analysis
from fl.arrays import ArrayFile, Arrays
from fl.config.task_specs import ANALYSES
from fl.config.toml import read_toml
from fl.errors import ConfigError, JournalError, TaskError
from fl.journal import checkpoint
from fl.journal.best_round import described_round
from fl.journal.event_log import load_config, load_state
from fl.metrics import operating_point
from fl.privacy.guarantee import Guarantee
from fl.projects import plugins
from fl.projects.script import file_of, is_script
from fl.runfile import RunConfig
from fl.runfile import options as task_options
from fl.runfile.raw_tables import respelled
from fl.system.files import check_exists
from fl.system.files.digests import is_intact
from fl.system.installation.extras import require
from fl.tasks import Task, registry
from fl.tasks.export.serving import ServingModule
from fl.tasks.weights.frozen import check_complete
from fl.tasks.weights.sent_base.local import with_local_base
from fl.workflows import standardisation

if TYPE_CHECKING:
    from fl.tasks.export.export_file import Exported
    from fl.tasks.export.saved_files import Saved
    from fl.tasks.script.export import Job

Paths = Sequence[Path | str] | Path | str

_WITH_MODEL = sorted(name for name, spec in ANALYSES.items() if spec.has_model)
NO_MODEL_HINT = f"only {', '.join(_WITH_MODEL)} have one, and only without task.site_effects or task.trials"
NO_MODEL_HINT += "; y ~ 1 has none"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ExportOptions:
    """What the user provides in addition to the run's own records.

    Attributes:
        code: The directory with the module of a custom task. Without it no custom code is imported.
        base: For the task ``text``: the folder of the base model, if it is not where the run file says.
        task_file: For a Flower app's model: a TOML file whose ``[task]`` builds the same network.
        data: For a script: one or two directories with sample data, laid out like a site's.
        read: For a script: other directories that it may read, such as that of a pretrained model.
    """

    code: Path | None = None
    base: Path | None = None
    task_file: Path | None = None
    data: tuple[Path, ...] = ()
    read: tuple[Path, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TrainedModel:
    """A model file and its origin.

    Attributes:
        path: The safetensors file.
        config: The resolved run file; ``None`` for a Flower app.
        epsilon: The privacy loss of the model and its ancestors, if they have one.
        lineage: The fields of the manifest's lineage that identify the run and the file.
        guarantee: The terms of that ε, if a run file has trained the model privately.
    """

    path: Path
    config: Mapping[str, Any] | None
    epsilon: float | None
    lineage: Mapping[str, Any]
    guarantee: Guarantee | None = None

    @property
    def is_script(self) -> bool:
        """Whether a script has trained it, so that only the script can export it."""
        return is_script((self.config or {}).get("task", {}).get("name"))


def from_journal(directory: Path) -> TrainedModel:
    """Return the resulting model of a run or simulation.

    Raises:
        JournalError: If there is no trained model, or its file is damaged.
    """
    state = load_state(directory)
    config = None if state.is_app else load_config(directory)
    number = state.final_model.round if state.final_model else described_round(state, config or {})
    if state.measured and state.measured.question == "analysis" and not state.final_model:
        raise JournalError(f"the analysis in {directory} has estimates, but no model that predicts", hint=NO_MODEL_HINT)
    if not (state.created and state.model_digest and (number or state.final_model)):
        raise JournalError(
            f"the run in {directory} has no trained model",
            hint=f"fl run report {shlex.quote(str(directory))} shows why",
        )
    if state.threshold and state.threshold.operating_point and number not in state.completed_models:
        problem = f"the run in {directory} has not stored its threshold with the model yet"
        raise JournalError(problem, hint="let it finish, or resume it")
    path = checkpoint.model_path(directory, number)
    digest = state.model_digest if state.final_model else state.digest_of(number)
    if not (digest and is_intact(path, digest)):
        raise JournalError(f"{path} does not match its digest in the journal", hint="restore it from a backup")
    guarantee = ancestry.of_model(path)
    app_epsilon = ancestry.epsilon_of_app(state) if state.is_app else None
    return TrainedModel(
        path=path,
        config=config,
        epsilon=guarantee.epsilon if guarantee else app_epsilon,
        guarantee=guarantee,
        lineage={"run": state.created.run, "round": number, "parameters_digest": digest},
    )


def export(trained: TrainedModel, out: Path, options: ExportOptions) -> Exported:
    """Write a model as a verified ONNX file; see ``fl.tasks.export.torch_model``.

    Raises:
        InputError: If the model cannot be exported; ``out`` is then unchanged.
    """
    table, search_path = _checked_table(trained, out, options)
    if trained.is_script:
        script = registry.create(table["name"], task_options(table), search_path=search_path)
        return export_task(trained, script, out, data=options.data, read=options.read)
    table = with_local_base(table, trained.path)
    if search_path and "code" in (trained.config or {}):
        trained = dataclasses.replace(trained, path=trained.path.absolute())
        out = out.absolute()
    with in_project(trained.config or {}, search_path):
        task = registry.create(table["name"], task_options(table), search_path=search_path)
        return export_task(trained, task, out, name=table["name"])


def save(trained: TrainedModel, out: Path, options: ExportOptions) -> Saved:
    """Write a script's model in the script's own format, such as a Keras file or a PEFT adapter; errors as above."""
    from fl.tasks.script.export import save

    table, search_path = _checked_table(trained, out, options)
    script = registry.create(table["name"], task_options(table), search_path=search_path)
    with _script_job(trained, script, options.data, options.read) as job:
        return save(job, out)


def _checked_table(trained: TrainedModel, out: Path, options: ExportOptions) -> tuple[dict[str, Any], Path | None]:
    check_exists(options.code, options.base, options.task_file, *options.data, out.parent)
    table, search_path = _task_table(trained, options)
    if (options.data or options.read) and not trained.is_script:
        option = "--data" if options.data else "--read"
        raise ConfigError(f"{option} is for a script's model; a task is exported without data", hint="leave it out")
    if options.base:
        if "base" not in table:
            raise ConfigError(f"--base is set, but the task {table['name']} has no base model", hint="leave it out")
        table["base"] = str(options.base.resolve())
    return table, search_path


@contextlib.contextmanager
def _script_job(trained: TrainedModel, script: Any, data: Sequence[Path], read: Sequence[Path]) -> Iterator[Job]:
    from fl.tasks.script.export import Job

    check_exists(*read)
    config = RunConfig.from_dict({key: table for key, table in (trained.config or {}).items() if key != "simulation"})
    with ArrayFile(trained.path) as file:
        overrides = standardisation.of_model(file)
        yield Job(
            script=script.with_options(overrides) if overrides else script,
            files=plugins.module_files(config.task["name"], script.project, code=config.code),
            training=config.training,
            num_rounds=config.run.rounds,
            arrays=file.arrays(),
            point=operating_point.of_header(file.metadata),
            data=data,
            read=read,
            has_network=bool(config.code and config.code.network),
        )


def absolute_paths(paths: Paths) -> list[Path]:
    """Return one or several paths in a form that does not depend on the working directory."""
    return [Path(path).absolute() for path in ([paths] if isinstance(paths, str | Path) else paths)]


def in_project(config: Mapping[str, Any], directory: Path | None) -> contextlib.AbstractContextManager[None]:
    """Work in a project's directory, as a site does, so that the task finds its files by relative paths."""
    return contextlib.chdir(directory) if directory and "code" in config else contextlib.nullcontext()


def export_task(
    trained: TrainedModel,
    task: Task,
    out: Path,
    *,
    name: str = "",
    example: Any = None,
    data: Paths = (),
    read: Paths = (),
    **description: Any,
) -> Exported:
    """Export the model of a task object.

    ``example`` and ``description`` are for ``ServingModule.from_example``; ``data`` and ``read`` are for a script.
    """
    check_exists(out.parent)
    if trained.is_script:
        from fl.tasks.script.export import export_onnx

        if example is not None or any(description.values()):
            raise ConfigError("a script describes its own inputs and classes", hint="return them from its export")
        if out.suffix.lower() != ".onnx":
            raise ConfigError(f"{out} does not end in .onnx", hint="fl model export also writes a script's own format")
        with _script_job(trained, task, absolute_paths(data), absolute_paths(read)) as job:
            return export_onnx(job, out, lineage=_lineage(trained))
    name = name or (trained.config or {})["task"]["name"]

    def describe(model: Any) -> ServingModule:
        if example is not None:
            if hasattr(task, "_held_data") and not len(description.get("classes", ())):  # from_datasets
                description["classes"] = tuple(map(str, task._reader.classes))  # type: ignore[attr-defined]
            return ServingModule.from_example(model, example, **description)
        if description.get("variable_axes") is not None:
            raise ConfigError("variable_axes is set without an example", hint="add example=, one input of the model")
        return dataclasses.replace(task.serving_module(model), **{key: it for key, it in description.items() if it})

    with ArrayFile(trained.path) as file:
        point = operating_point.of_header(file.metadata)
        if isinstance(task, Analysis):
            require("onnx", "onnxruntime", extra="export")
            from fl.analyses.export import export_analysis

            return export_analysis(task, file.arrays(), out, name=name, lineage=_lineage(trained), point=point)
        check_complete(dict(file.layout.entries), "exported")
        if agreed := standardisation.of_model(file):
            task = task.with_options(agreed)
        if example is None:
            task.check_export()
        require("torch", "onnx", "onnxscript", "onnxruntime", extra="export")
        from fl.tasks.export.torch_model import export

        arrays = file.arrays() if trained.config else _app_arrays(task, file.arrays())
        return export(task, describe, arrays, out, name, _lineage(trained), point)


def _task_table(trained: TrainedModel, options: ExportOptions) -> tuple[dict[str, Any], Path | None]:
    """Return the ``[task]`` table, and the directory that the user has named for its code."""
    if trained.config is None:
        if options.task_file is None:
            raise TaskError(
                "cannot export this model: a Flower app trained it, so its network and inputs are unknown",
                hint="describe them as a task, and add --task FILE.toml",
            )
        table = respelled(RunConfig, read_toml(options.task_file)).get("task")
        if not (isinstance(table, dict) and isinstance(table.get("name"), str)):
            raise ConfigError(f"{options.task_file} has no task.name", hint='add [task] with name = "my_module:MyTask"')
        return table, (options.code or options.task_file.parent).resolve()
    if options.task_file:
        raise ConfigError("--task is for the model of a Flower app, but this run has a task", hint="leave it out")
    table = dict(trained.config["task"])
    if trained.is_script and options.code is None:
        raise TaskError(
            f"the model's task is the script {file_of(table['name'])}, and exporting it runs it on this computer",
            hint="if you trust the code, add --code DIR with the directory of its run file",
        )
    if ":" in table["name"] and "analysis" in trained.config:
        raise TaskError(
            f"cannot export this model: the custom analysis {table['name']} predicts with Python code, not a graph",
            hint="fl model download gives the tensors for its predict method",
        )
    if ":" in table["name"] and options.code is None:
        raise TaskError(
            f"the model's task is {table['name']}, and exporting it runs that code on this computer",
            hint="if you trust the code, add --code DIR with the directory that holds its module",
        )
    return table, options.code.resolve() if options.code else None


def _app_arrays(task: Task, arrays: Arrays) -> Arrays:
    """Match a Flower app's arrays to the task's model: by name, or by position if the app sent a list."""
    from fl.tasks.trainer import integer_buffers

    model = task.model()
    tensors = model.state_dict()
    positions = [str(index) for index in range(len(tensors))]
    names = dict(zip(positions, tensors, strict=True)) if set(arrays) == set(positions) else {it: it for it in arrays}
    counters = {name for name, tensor in tensors.items() if not tensor.is_floating_point()}
    counters -= integer_buffers.exact(model).keys()
    return {name: arrays[key] for key, name in names.items() if name not in counters}


def _lineage(trained: TrainedModel) -> dict[str, Any]:
    config = trained.config or {}
    privacy = {key: value for key, value in config.get("privacy", {}).items() if key in ("delta", "protects")}
    if guarantee := trained.guarantee:
        privacy["protects"] = guarantee.protects
        if guarantee.has_outside_weights:
            privacy["has_outside_weights"] = True
    warm_start = {"is_warm_start": True} if config.get("run", {}).get("initial_model") else {}
    # A simulation derives its noise from the run's seed, so its ε is not a guarantee.
    simulation = {"is_simulated": True} if config.get("simulation") is not None else {}
    return {**trained.lineage, "epsilon": trained.epsilon, **privacy, **warm_start, **simulation}
