"""Read model of a comparison of runs: their settings, curves and resource usage."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy.orm import Session

from fl.aggregation.data_checks import POSITION
from fl.errors import InputError
from fl.report.formatting import plural
from fl.report.prices import NO_PRICES, Prices
from fl.report.settings import default_settings, features, follows_from_another, with_defaults
from fl.report.summary import RunSummary, split_warning
from server.store.tables import Run
from server.views.page import Visible, find_run
from server.views.run import run_condition
from server.views.run.run_list import rows_with_metrics
from server.views.run.runs import Curve, RunRow, curves, flatten
from server.views.usage import Amount, of_run

MAX_RUNS = 10
"""Maximum number of runs in a comparison."""

MODEL_KEYS = ("run.initial_model", "measure.models")
"""The settings whose values are paths of model files."""


@dataclasses.dataclass(frozen=True, slots=True)
class Compared:
    """A comparison of runs."""

    runs: tuple[RunRow, ...]
    settings: Mapping[str, tuple[str, ...]]
    """Settings in which they differ, by dotted key: one value per run, as JSON; empty where a run has none.

    The values are equal if one run omits a key that another sets to its default.
    """
    curves: Mapping[str, Mapping[str, Curve]]
    """By ``place/metric``, then by run: round and value."""
    newest: Mapping[str, tuple[float | None, ...]]
    """By ``place/metric``: the last value of each run. The best values are in each run's ``metrics``."""
    usage: tuple[Amount, ...]
    summaries: tuple[RunSummary | None, ...]
    """One for each run, as in ``RunDetail``."""
    warnings: tuple[str, ...]
    """Why the runs' metrics cannot be compared directly."""
    all_settings: Mapping[str, tuple[str, ...]]
    """Every setting, in the form of ``settings``. Model files are named by their run, without the directories above."""
    differences: tuple[str, ...]
    """The keys of ``all_settings`` that explain how the runs differ.

    It omits the runs' names, and a setting that is at its default in every run that has it.
    """


def compare(
    session: Session, now_s: float, names: Sequence[str], *, visible: Visible = None, prices: Prices = NO_PRICES
) -> Compared:
    """Compare the settings, curves and resource usage of runs.

    Raises:
        InputError: If there are fewer than two names or more than ten.
        NotFoundError: If a run does not exist or is not visible.
    """
    if not 2 <= len(set(names)) <= MAX_RUNS:
        raise InputError(
            f"{plural(len(set(names)), 'run')} to compare, must be 2 to {MAX_RUNS}", hint="fl run compare RUN RUN"
        )
    found = list(dict.fromkeys(find_run(session, name, visible) for name in names))
    stored = [json.loads(run.config or "{}") for run in found]
    run_files = iter(with_defaults([run.run_file for run in found if not run.is_app]))
    flat = [_settings(run, None if run.is_app else next(run_files)) for run in found]
    shared = set.intersection(*(set(flatten(config)) for config in stored))
    # This includes a key that one run omits and another sets to its default.
    differing = {key for config in stored for key, _ in set(flatten(config)) - shared}
    readable = _by_key([_readable(run, settings) for run, settings in zip(found, flat, strict=True)])
    by_run = {run.name: curves(session, run.name) for run in found}
    names_of_curves = sorted({key for per_run in by_run.values() for key in per_run})
    summaries = tuple(run_condition.summary_of(run) for run in found)
    # Only a summary records the split method. Where none does, the method is ``position``, as in the journal.
    methods = {
        run.name: summary.split_method if summary else POSITION
        for run, summary in zip(found, summaries, strict=True)
        if run.rounds_done and not run.is_app
    }
    return Compared(
        runs=rows_with_metrics(session, now_s, found),
        settings={key: values for key, values in _by_key(flat).items() if len(set(values)) > 1 or key in differing},
        curves={key: {run: by_run[run][key] for run in by_run if key in by_run[run]} for key in names_of_curves},
        newest={
            key: tuple(by_run[run.name][key][-1][1] if key in by_run[run.name] else None for run in found)
            for key in names_of_curves
        },
        usage=tuple(of_run(session, run, prices) for run in found),
        summaries=summaries,
        warnings=(warning,) if (warning := split_warning(methods)) else (),
        all_settings=readable,
        differences=_differences(found, readable),
    )


def _settings(run: Run, run_file: Mapping[str, Any] | None) -> dict[str, str]:
    if run_file is not None:
        return dict(flatten(features(run_file)) + flatten(run_file))
    return dict(flatten({"flower_app": f"{run.title} {run.app_digest[:12]}"}) + flatten(json.loads(run.config)))


def _readable(run: Run, settings: Mapping[str, str]) -> dict[str, str]:
    """Shorten the paths of models, and add the choices of a submission that an app's run config does not have."""
    if run.is_app:
        chosen = {"dataset": run.dataset, "site_labels": json.loads(run.sites or "{}")}
        return {**dict(flatten({"run": {key: value for key, value in chosen.items() if value}})), **settings}
    shortened = dict(settings)
    for key in MODEL_KEYS:
        if paths := json.loads(settings.get(key, "null")):
            shortened[key] = json.dumps(_model(paths) if isinstance(paths, str) else [_model(path) for path in paths])
    return shortened


def _model(path: str) -> str:
    """Drop the state directory from a model's path, because it differs between runs once the centre has moved."""
    return f"/{path}".rpartition("/runs/")[2] if "/runs/" in f"/{path}" else path


def _by_key(flat: Sequence[Mapping[str, str]]) -> dict[str, tuple[str, ...]]:
    keys = sorted({key for per_run in flat for key in per_run})
    return {key: tuple(per_run.get(key, "") for per_run in flat) for key in keys}


def _differences(found: Sequence[Run], settings: Mapping[str, tuple[str, ...]]) -> tuple[str, ...]:
    differing = {key: values for key, values in settings.items() if len(set(values)) > 1 and key != "run.name"}
    differing = {key: values for key, values in differing.items() if not follows_from_another(key, differing)}
    if not any("" in values for values in differing.values()):
        return tuple(differing)
    defaults = [
        {} if run.is_app else dict(flatten(features({})) + flatten(default_settings(run.run_file))) for run in found
    ]
    return tuple(
        key
        for key, values in differing.items()
        if len(set(values) - {""}) > 1
        or any(value not in ("", default.get(key)) for value, default in zip(values, defaults, strict=True))
    )
