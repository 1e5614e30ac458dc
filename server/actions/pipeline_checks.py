"""Checks a pipeline's definition when it is applied, so that its errors appear then and not at the scheduled time.

Errors are what no execution could get past. Warnings depend on state that can change, such as sites and aliases. Each
execution repeats the checks of its runs with the author's permissions at that time.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator, Mapping
from typing import Any

from fl.config import located
from fl.config.task_specs import spec_of
from fl.data.formula import expanded, is_intercept_only
from fl.errors import ConfigError
from fl.metrics import pooled
from fl.projects import uploads
from fl.report.formatting import names
from fl.report.scaling import scaling_warning
from fl.runfile import RunConfig
from fl.tasks.registry import comparison
from fl.tasks.registry.naming import not_deployable
from fl.tasks.user_code.outline import of_source
from server.actions import uploaded_files
from server.actions.context import ActionContext
from server.actions.runs import RunActions
from server.gates import plan, preflight
from server.gates.queries import TrainedModel
from server.settings.gate import Gate
from server.settings.pipeline import MAX_DEFINITION_BYTES, PipelineConfig, to_json
from server.settings.schedule import Schedule
from server.store import site_revisions
from server.store.audit import Actor
from server.store.tables import Model
from server.views.model.models import find_alias
from server.views.site.datasets import outdated_sites, selected_sites


@dataclasses.dataclass(frozen=True, slots=True)
class Checked:
    """A valid definition."""

    config: PipelineConfig
    epsilon: float | None
    warnings: tuple[str, ...]


def check(
    context: ActionContext, author: Actor, project: str, definition: Mapping[str, Any], *, dry_run: bool = False
) -> Checked:
    """Validate a definition, and authorise its run as ``POST /runs`` would for the author.

    A dry run uploads nothing, so it accepts an initial model that the project does not have yet.

    Raises:
        ConfigError: If the definition is invalid, cannot run in a pipeline, or names what the author may not use.
    """
    _check_form(definition)
    config = PipelineConfig.from_dict(definition)
    with located("gate"):
        gate = None if config.gate is None else Gate.from_dict(config.gate)
    run, warnings = config.run_config(), list[str]()
    if config.schedule and (days := Schedule(config.schedule, config.time_zone).day_warning()):
        warnings.append(days)
    if run is not None:
        _check_supported(config, run, gate)
        runs = RunActions(context)
        tables = dict(config.run or {})
        is_pending = dry_run and uploaded_files.is_pending(context.home, project, run.run.initial_model)
        if is_pending:
            tables["run"] = {key: value for key, value in tables["run"].items() if key != "initial_model"}
        with located("run"):
            code = None if config.code is None else uploads.decode(config.code)
            if code is not None:
                uploads.check(run.task["name"], code)
            # As with a run, the local operator's code is trusted.
            run = runs.validate(author, tables, project, upload=None if author.via == "cli" else code)
            if code and of_source(run.task["name"], code).holds_data:
                raise not_deployable()
        try:
            run = runs.select_sites(run, project, config.sites)
            runs.check_site_count(run, project)
        except ConfigError as err:  # sites may enrol later
            fix = f"; {err.hint}" if err.key == "secagg" else ""
            warnings.append(f"{err.message}, so an execution would fail now{fix}")
        if warning := scaling_warning(run.to_dict()):
            if config.release and not (config.warm_start or is_pending):
                raise ConfigError(f"[release] needs an exported model, but {warning}")
            warnings.append(warning)
    if config.promote and gate is None:
        warnings.append(f"there is no gate, so every trained model is promoted to {config.promote}")
    with context.store.read() as session:
        aliases = filter(None, (config.model, config.warm_start, config.baseline))
        current = (find_alias(session, alias, project=project) for alias in aliases)
        models = {alias.name: plan.load_model(session, context.home, alias.model) for alias in current if alias}
    if missing := config.missing_alias(models.get):
        warnings.append(f"{missing}, so an execution would fail now")
    if config.model and gate:
        run = _monitored_run(models.get(config.model), config.model, gate, warnings)
    if run is not None:
        warnings += _upgrade_warnings(context, project, run)
        warnings += _warm_start_warnings(config, run, models.get(config.warm_start or ""))
        warnings += _gate_warnings(gate, run, models.get(config.baseline or "")) if gate else ()
        warnings += _site_warnings(context, project, gate, run, next(iter(models.values()), None)) if gate else ()
    return Checked(config, _epsilon(config, run, gate), tuple(warnings))


def _check_form(definition: Mapping[str, Any]) -> None:
    for key in ("run", "gate"):
        if isinstance(definition.get(key), str):
            raise ConfigError(
                f"{key} is a path, but the centre needs the file's tables", hint="fl pipeline apply inlines the file"
            )
    size_bytes = len(to_json({key: value for key, value in definition.items() if key != "code"}))
    if size_bytes > MAX_DEFINITION_BYTES:
        raise ConfigError(f"the definition has {size_bytes} bytes as JSON, must have at most {MAX_DEFINITION_BYTES}")


def _check_supported(config: PipelineConfig, run: RunConfig, gate: Gate | None) -> None:
    """Refuse a run file that is valid on its own, but not in this pipeline."""
    if ":" in run.task["name"] and run.kind.runs_task_at_centre:
        raise ConfigError(
            f"run: task.name is {run.task['name'][:200]!r}, but a pipeline cannot run a custom analysis",
            hint="schedule fl run start on the centre's host",
        )
    if ":" in run.task["name"] and not config.code:
        raise ConfigError(
            f"run: task.name is {run.task['name'][:200]!r}, and its module was not submitted",
            hint="put the module next to the run file, and submit both with fl pipeline apply",
        )
    if not (run.kind.has_rounds or run.kind.has_estimates):
        raise ConfigError(
            f"run: [{run.kind.table}] trains no model", hint="to monitor a model, set model instead of run"
        )
    if run.kind.has_estimates and (reason := _why_no_model(run.task)):
        raise ConfigError(f"run: {reason}, but a pipeline needs one", hint="schedule fl run start in CI")
    if run.kind.has_estimates and config.warm_start:
        raise ConfigError(
            f"warm_start is set, but the task {run.task['name']} is always fitted from the beginning", hint="remove it"
        )
    if run.simulation is not None:
        raise ConfigError("run: [simulation] is for fl sim, but a pipeline trains at real sites", hint="remove it")
    if run.privacy and config.min_new_data is not None:
        raise ConfigError(
            "min_new_data counts examples without noise, which [privacy] does not allow",
            hint="remove it, and call fl pipeline trigger from the job that loads new data",
        )
    if config.release and run.personalisation and run.personalisation.has_local_tensors:
        raise ConfigError(
            f"[release] needs a complete model, but the method {run.personalisation.method} keeps a part at the sites",
            hint="remove [release]; site owners export their models with fl site personal",
        )
    if gate:
        with located("gate"):
            plan.check_fit(gate, run)


def _why_no_model(task: Mapping[str, Any]) -> str:
    if not spec_of(task).has_model:
        return f"the task {task['name']} has no model"
    if is_intercept_only(task):
        return "a fit with only an intercept has no model"
    return next(
        (f"a fit with task.{key} has no model" for key in ("site_effects", "trials") if expanded(task).get(key)), ""
    )


def _monitored_run(model: TrainedModel | None, alias: str, gate: Gate, warnings: list[str]) -> RunConfig | None:
    """The run file of the model that a pipeline without training would evaluate now, if it can be evaluated."""
    try:
        if model is None:
            raise ConfigError(f"the alias {alias} does not exist")
        plan.plan(gate, model, None)
        return None if model.row.app else RunConfig.from_dict(model.run_file)
    except ConfigError as err:
        warnings.append(f"model: {err.message}, so an execution would fail now")
        return None


def _upgrade_warnings(context: ActionContext, project: str, run: RunConfig) -> Iterator[str]:
    with context.store.read() as session:
        sites = outdated_sites(session, run.run.dataset, project, run.round.sites)
    if sites:
        yield f"{site_revisions.describe(sites)}, so an execution would fail now"


def _warm_start_warnings(config: PipelineConfig, run: RunConfig, parent: TrainedModel | None) -> Iterator[str]:
    if parent and not parent.row.app and (keys := comparison.differences(run.task, _written_task(parent))):
        yield (
            f"warm_start: {parent.label} ({config.warm_start}) was trained with another "
            f"{names([f'task.{key}' for key in keys])}; training fails if its parameters no longer fit"
        )


def _written_task(model: TrainedModel) -> dict[str, Any]:
    """Return a model's ``[task]`` without the key that an execution may have added."""
    return comparison.with_overrides(model.run_file["task"], {"split_categories": None})


def _gate_warnings(gate: Gate, run: RunConfig, baseline: TrainedModel | None) -> Iterator[str]:
    measured = {*pooled.MEAN_METRICS, *(run.evaluation.metrics or ())}
    for table, metric, _ in gate.bounds():
        if metric not in measured and ":" not in run.task["name"]:  # a custom task has its own metrics
            yield f"gate: {table}.{metric} is not in the run's evaluation.metrics, so the gate may fail to find it"
    if gate.against and run.data and run.data.classes == "found":
        yield 'gate: [against] fails once a class appears that the baseline lacks; set data.classes = "listed"'
    if gate.against and baseline:
        try:
            plan.check_baseline(run, baseline)
        except ConfigError as err:
            yield f"gate: {err.message}, so an execution would fail now"


def _site_warnings(
    context: ActionContext, project: str, gate: Gate, run: RunConfig, earlier: TrainedModel | None
) -> Iterator[str]:
    """Yield the warnings that depend on the number of sites, and on their examples as of an earlier model."""
    with context.store.read() as session:
        sites = len(selected_sites(session, run.run.dataset, project, run.round.sites))
        provenance = json.loads(session.get_one(Model, earlier.row.number).provenance or "{}") if earlier else {}
    if isinstance(gate.min_sites, int) and gate.min_sites > sites:
        yield f"gate: min_sites is {gate.min_sites}, but the pipeline selects {sites}, so no model would pass now"
    for warning in preflight.warnings(gate, run, sites=sites, examples=provenance.get("examples"), compares=True):
        yield f"gate: {warning}"


def _epsilon(config: PipelineConfig, run: RunConfig | None, gate: Gate | None) -> float | None:
    """Bound an execution's ε by the sum over its runs: the training, the gate's evaluation, and its vote."""
    if run is None or run.privacy is None:
        return None
    queries = bool(gate.sites or gate.worst_site or gate.against) + bool(gate.votes) if gate else 0
    training = run.privacy.epsilon if config.run is not None else 0.0
    return round(training + queries * run.privacy.query_terms(1).epsilon, 6)
