"""Writes the journal of a model that was trained elsewhere: a completed run without rounds, whose model is round 0.

Evaluations, exports, backups and retention then find the model, its run file and its code as they find any other's.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from fl.aggregation import ancestry, data_checks
from fl.arrays import F64, ArrayFile
from fl.config.run_kinds import TRAINING
from fl.config.task_specs import spec_of
from fl.errors import ConfigError, TaskError
from fl.journal import checkpoint, events, spool
from fl.journal.event_log import Journal
from fl.metrics import operating_point
from fl.metrics.operating_point import OperatingPoint
from fl.projects.script import POOLED, is_script
from fl.queries.pooled_estimates import is_entry
from fl.runfile import RunConfig, options
from fl.tasks import registry
from fl.tasks.script.supplied import fedfleet_script
from fl.tasks.weights.frozen import check_complete
from fl.workflows import standardisation

ORIGIN = "imported"
"""The ``origin`` of its ``ModelCompleted``."""
REASON = "it registered a model from a file, and trained nothing"

_CALL_KEYS = ("sum", "mean", "std", "median", "quantiles", "counts", "q", "classes", "columns")
_CALL_HINT = 'give each call of pooled its values, as in {"scale": {"mean": [61.5, 30.2], "std": [15.1, 19.8]}}'


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Supplied:
    """What comes with the weights. Each part replaces that in the file's header.

    Attributes:
        threshold: The probability from which the model predicts the second of two classes.
        score_threshold: The same for the log odds, or for a script's own score.
        preprocessing: For a script, the values of each call of ``pooled``; otherwise keys of ``[task]``.
    """

    threshold: float | None = None
    score_threshold: float | None = None
    preprocessing: Mapping[str, Any] | None = None


def header_of(config: RunConfig, supplied: Supplied) -> dict[str, str]:
    """Return the header with which the file ``run.initial_model`` is registered. No custom code is imported.

    Raises:
        InputError: If the sites could not evaluate the model as it was trained.
    """
    if config.kind is not TRAINING or not config.run.initial_model:
        problem = "a model is registered with its weights in run.initial_model, and the run file of a training"
        raise ConfigError(problem, hint="fl model register WEIGHTS RUN.toml")
    path = Path(config.run.initial_model)
    data_checks.check_initial_model(path)
    with ArrayFile(path) as file:
        check_complete(dict(file.layout.entries), "evaluated")
        overrides = standardisation.of_model(file) | _overrides(config, supplied.preprocessing or {})
        point = _point(config, supplied) or operating_point.of_header(file.metadata)
        header = dict(file.metadata)
    header.pop(ancestry.HEADER, None)  # this centre cannot vouch for another's privacy accounting
    _check_task(config, overrides, point)
    if data_checks.of_model(path, assume_pretrained=True) is None:  # otherwise the sites may have its training rows
        method = data_checks.requested(config.evaluation.split, config.holdout, None)
        header |= data_checks.as_header(data_checks.effective(method, is_private=bool(config.privacy)))
    return header | standardisation.as_header(overrides) | (point.as_header() if point else {})


def complete(directory: Path, source: Path, header: Mapping[str, str]) -> None:
    """Store the model in a new journal, and end its run.

    Raises:
        ConfigError: If a weight is not finite.
        StorageError: If a write fails.
    """
    target = checkpoint.model_path(directory, 0)
    with Journal(directory) as journal, ArrayFile(source) as file:
        journal.round_directory(0)
        try:
            layout, digest = spool.spool(target, file.arrays(), None, metadata=header)
        except spool.UnusableError as err:
            raise ConfigError(f"the model cannot be registered: {err.message}", hint="save it again") from err
        if ancestry.is_from_run(file):
            data_checks.Lineage.of(source).save(target)
        journal.append(events.RoundsPlanned(rounds=0))
        journal.append(events.ModelCompleted(round=0, model_digest=digest, origin=ORIGIN, num_parameters=layout.size))
        journal.append(events.RunEnded(status="completed", reason=REASON))


def _point(config: RunConfig, supplied: Supplied) -> OperatingPoint | None:
    probability, score = supplied.threshold, supplied.score_threshold
    if probability is not None and score is not None:
        raise ConfigError("the model has both a threshold and a score threshold", hint="give only one")
    if probability is not None:
        if not 0 < probability < 1:
            hint = "for log odds, or a script's own score, use --score-threshold"
            raise ConfigError(f"the threshold is {probability:g}, must be a probability above 0 and below 1", hint=hint)
        return OperatingPoint(threshold=math.log(probability / (1 - probability)), probability=probability)
    if score is None:
        return None
    has_log_odds = not is_script(config.task["name"])
    return OperatingPoint(threshold=score, probability=(1 + math.tanh(score / 2)) / 2 if has_log_odds else None)


def _overrides(config: RunConfig, preprocessing: Mapping[str, Any]) -> dict[str, Any]:
    if is_script(config.task["name"]):
        return {POOLED: {name: _entry(name, values) for name, values in preprocessing.items()}} if preprocessing else {}
    known = sorted(standardisation.KEYS - {POOLED})
    if unknown := sorted(preprocessing.keys() - set(known)):
        raise ConfigError(f"the preprocessing has the unknown key {unknown[0][:80]}", hint=f"known: {', '.join(known)}")
    return dict(preprocessing)


class _Table:
    """Stands for the array of a call of ``pooled``, of which a description needs only the shape and the names."""

    def __init__(self, column_shape: tuple[int, ...], columns: Any) -> None:
        self.shape = (1, *column_shape)
        self.columns = list(columns)


def _entry(name: str, given: Any) -> dict[str, Any]:
    """Return the stored form of a call's values, as if the sites had computed them without an error."""
    problem = f"the preprocessing has invalid values for {name[:80]}"
    if not isinstance(given, Mapping) or not given.keys() <= set(_CALL_KEYS):
        raise ConfigError(f"{problem}: the keys must be among {', '.join(_CALL_KEYS)}", hint=_CALL_HINT)
    tables = {}
    values: dict[str, F64] = {}
    try:
        for statistic, names in fedfleet_script.STATISTICS.items():
            if given.keys().isdisjoint(names):
                continue
            values |= {key: np.array(given[key], np.float64) for key in names}
            shape = values[names[0]].shape
            shape = shape[1:] if statistic == "quantiles" and np.ndim(given.get("q", 0)) else shape
            shape = shape[:-1] if statistic == "counts" else shape
            tables[statistic] = _Table(shape, given.get("columns", ()) if shape else ())
        call = fedfleet_script.PooledCall(name, tables, given.get("q"), given.get("classes"), None, 1)
    except KeyError as err:
        raise ConfigError(f"{problem}: {err.args[0]} is missing", hint=_CALL_HINT) from None
    except (ValueError, TypeError) as err:
        raise ConfigError(f"{problem}: {str(err)[:200]}", hint=_CALL_HINT) from None
    entry = {
        "call": call.description(),
        "labels": call.labels(),
        "values": {key: array.tolist() for key, array in values.items()},
        "errors": {key: np.zeros_like(array).tolist() for key, array in values.items()},
    }
    if not (all(np.isfinite(array).all() for array in values.values()) and is_entry(json.loads(json.dumps(entry)))):
        raise ConfigError(f"{problem}: each needs one finite number for each column", hint=_CALL_HINT)
    return entry


def _check_task(config: RunConfig, overrides: Mapping[str, Any], point: OperatingPoint | None) -> None:
    """Refuse a model that each site would give inputs in the scale of its own data, or that cannot have a threshold."""
    name, table = config.task["name"], {**config.task, **overrides}
    hint = 'give the values of its training with --preprocessing, as in {"scale": {"age": [61.5, 15.1]}}'
    if ":" in name:
        if config.data and config.data.scale == "all" and "scale" not in table and not is_script(name):
            raise ConfigError('the run file has data.scale = "all", but the model has no scale', hint=hint)
        return
    task = registry.create(name, options(config.task))
    task = task.with_options(overrides) if overrides else task
    standardises = spec_of(config.task).standardises
    if standardises:
        try:
            task.check_export()
        except TaskError:
            problem = "the model lacks the scale of a number, or the shares of a category whose gaps it fills"
            raise ConfigError(f"{problem}, so each site would use its own", hint=hint) from None
    classes = getattr(task, "classes", ())
    if point and (standardises or classes) and len(classes) != 2:
        raise ConfigError(f"a threshold needs two classes, but task.classes has {len(classes)}", hint="leave it out")
