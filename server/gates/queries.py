"""Builds the run configurations of queries: data checks, statistics, evaluations and votes."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

from fl.aggregation import data_checks
from fl.config.run_kinds import kind_of
from fl.data.holdout import holdout_of
from fl.errors import ConfigError
from fl.metrics import pooled
from fl.runfile import EvaluationConfig, MeasureSection, RoundConfig, RunConfig, SecAggSection
from fl.runfile.privacy_defaults import renamed_limits
from fl.secagg.parameters import MIN_SITES
from fl.tasks.registry import comparison
from server import journals

if TYPE_CHECKING:
    from server.views.model.models import ModelRow

WAIT_S = 30.0
"""How long an interactive query waits for offline sites."""
DEFAULT_QUORUM = RoundConfig().quorum
QUERY_PRIORITY = 100
"""Queue priority of a query: it takes only seconds, so it goes ahead of the project's other runs."""


@dataclasses.dataclass(frozen=True, slots=True)
class Scope:
    """The project, dataset and purpose of an evaluation or vote. Each defaults to that of the model's run."""

    project: str | None = None
    dataset: str | None = None
    purpose: str | None = None


DEFAULT_SCOPE = Scope()


@dataclasses.dataclass(frozen=True, slots=True)
class TrainedModel:
    """A model and the run file that trained it."""

    row: ModelRow
    run_file: Mapping[str, Any]

    @property
    def label(self) -> str:
        """``model 3``, or ``TITLE@ROUND`` for a checkpoint."""
        return label_of(self.row)

    @property
    def quorum(self) -> float:
        """The fraction or the number of sites that its run needed."""
        table = "analysis" if kind_of(self.run_file).has_estimates else "round"
        quorum: float = (self.run_file.get(table) or {}).get("quorum", DEFAULT_QUORUM)
        return quorum

    @property
    def is_secure(self) -> bool:
        """Whether it was trained with secure aggregation."""
        return self.row.app.is_secure if self.row.app else bool(self.run_file.get("secagg"))


def label_of(model: ModelRow) -> str:
    """Return ``model 3``, or ``TITLE@ROUND`` for a checkpoint."""
    return f"model {model.number}" if model.number else f"{model.title}@{model.round}"


def masking_of(config: RunConfig, *, secagg: bool | None) -> SecAggSection | Literal[False] | None:
    """Return the ``secagg`` of a run's query: the run's own, unless ``secagg`` turns it on or off."""
    if secagg is None:
        return config.secagg
    return (config.secagg or SecAggSection()) if secagg else False


def as_query(
    config: RunConfig,
    name: str,
    measure: MeasureSection,
    *,
    sites: Sequence[str],
    secagg: bool | None = None,
    unattended: bool = False,
) -> RunConfig:
    """Build a query from a training run's configuration.

    It keeps how sites read, split and protect their data, and how long they may take. How rounds select sites and
    aggregate updates does not apply, and could conflict with the query's ``[secagg]``. The settings to keep are listed,
    so that a new training setting is not inherited. The run's external sites stay out, unless ``sites`` has only them.

    An ``unattended`` query waits for sites and their training windows as the training run would, and needs its quorum.
    """
    trained, secure = config.round, masking_of(config, secagg=secagg)
    rounds = RoundConfig(
        sites=tuple(sites),
        wait_s=WAIT_S,
        rejoin_s=trained.rejoin_s,
        attempts=trained.attempts,
        deadline_s=trained.deadline_s,
        deadline_min_s=trained.deadline_min_s,
        deadline_max_s=trained.deadline_max_s,
    )
    external = () if measure.on == "external" else config.evaluation.external_sites or ()
    if unattended:
        # With open_for_s, the sites' training windows need not overlap, so a query may never reach a quorum.
        min_online, quorum = (1, 1) if trained.open_for_s else (trained.min_online, trained.quorum)
        min_online = min_online if secure is False else max(min_online, MIN_SITES)
        rounds = dataclasses.replace(
            rounds, wait_s=trained.wait_s, owner_wait_s=trained.owner_wait_s, min_online=min_online, quorum=quorum
        )
        rounds = dataclasses.replace(rounds, outage_wait_s=trained.outage_wait_s)
        measure = dataclasses.replace(measure, wait_for_sites=True, quorum=quorum)
    return RunConfig(
        task=config.task,
        run=dataclasses.replace(config.run, name=name, initial_model=None),
        training=config.training,  # the batch size, the device and the loss
        round=rounds,
        evaluation=EvaluationConfig(
            metrics=config.evaluation.metrics,
            split=config.evaluation.split,
            directions=config.evaluation.directions,
            final_test=config.evaluation.final_test if measure.on else None,
            external_sites=None if set(sites) and set(sites) <= set(external) else external,
            group_name=config.evaluation.group_name,
        ),
        holdout=config.holdout,
        secagg=secure,
        privacy=config.privacy,
        data=config.data,
        measure=measure,
        code=config.code,
    )


def model_query(
    question: Literal["evaluation", "vote"],
    models: Sequence[TrainedModel],
    *,
    sites: Sequence[str] | None = None,
    secagg: bool | None = None,
    scope: Scope = DEFAULT_SCOPE,
    unattended: bool = False,
    intervals: bool | None = False,
    on: Literal["test", "external"] | None = None,
) -> RunConfig:
    """Build an evaluation of models on the same data, or a vote on one. It follows the first model's run file.

    Args:
        question: The query.
        models: The models, which may have different architectures.
        sites: The sites to ask; empty for all. ``None``: those that the first model's run file names.
        secagg: Whether to use secure aggregation. ``None``: unless the first model's run has ``secagg = false``.
        scope: The dataset and the purpose.
        unattended: See ``as_query``.
        intervals: Whether to ask for confidence intervals. ``None``: if the first model's run did.
        on: See ``MeasureSection.on``. External ``sites`` answer without masks.

    Raises:
        ConfigError: If a Flower app trained a model, or the models' tasks read the data differently.
    """
    from server.store import erased_mark  # the store is slow to import, and other queries do not need it

    for model in models:
        erased_mark.refuse(model.row.number, model.row.erased)
    if of_app := next((model for model in models if model.row.app), None):
        raise has_no_task(f"{of_app.label} comes from")
    first, *others = models
    config = RunConfig.from_dict(first.run_file)
    if on == "external":
        secagg, intervals = False, True if intervals is None else intervals
    for model in () if on == "external" else models:
        check_has_test_set(RunConfig.from_dict(model.run_file), model.label)
    for other in others:
        check_same_task(config, other.run_file["task"], f"{first.label} and {other.label}")
    tasks = [config.task, *(other.run_file["task"] for other in others)]
    keys = sorted({key for task in tasks[1:] for key in comparison.differences(config.task, task)})
    known = {name for values in first.row.metrics.values() for name in values} - {*(config.evaluation.metrics or ())}
    if config.kind.has_estimates:
        known |= {*pooled.MEAN_METRICS}
    elif config.secagg:
        known |= {*config.secagg.metrics}
    measure = MeasureSection(
        question=question,
        models=tuple(model.row.path for model in models),
        metrics=tuple(sorted(known)) or MeasureSection(question="readiness").metrics,
        model_options=tuple({key: task[key] for key in keys if key in task} for task in tasks) if keys else None,
        on=on,
    )
    if sites is None:  # another dataset is usually at other sites
        sites = config.round.sites if scope.dataset in (None, config.run.dataset) else ()
    verb = "vote" if question == "vote" else "evaluate"
    title = "-".join([verb, *(str(model.row.number or f"round-{model.row.round}") for model in models)])
    config = journals.with_study(config, scope.dataset, scope.purpose)
    query = as_query(config, title, measure, sites=sites, secagg=secagg, unattended=unattended)
    if query.privacy:
        query = with_metric_limits(query, renamed_limits(query.privacy.metric_limits))
    has_intervals = config._asks_for_intervals if intervals is None else intervals
    return with_intervals(query) if has_intervals and question == "evaluation" else query


def with_metric_limits(query: RunConfig, limits: dict[str, float]) -> RunConfig:
    """Return a private query with another ``privacy.metric_limits``."""
    assert query.privacy
    return dataclasses.replace(query, privacy=dataclasses.replace(query.privacy, metric_limits=limits))


def with_intervals(query: RunConfig) -> RunConfig:
    """Return an evaluation that also asks for intervals; raises ``ConfigError`` if it is private."""
    if query.privacy:
        raise ConfigError(
            "confidence intervals need exact sums, but the model's run has [privacy]",
            hint="leave out --intervals, or interval = true in a gate",
            code="conflict",
        )
    return dataclasses.replace(query, evaluation=dataclasses.replace(query.evaluation, intervals=True))


def check_has_test_set(config: RunConfig, subject: str) -> None:
    """Check that the fit of an analysis leaves out a test set.

    Raises:
        ConfigError: Naming ``subject``, the model.
    """
    if config.kind.has_estimates and holdout_of(config.analysis_split()).is_empty:
        raise ConfigError(
            f"{subject} has no test set, because its fit uses all rows",
            hint="fit it with a [holdout] table in the run file, such as fraction = 0.2",
            code="no_test_set",
        )


def check_same_task(config: RunConfig, other: Mapping[str, Any], subject: str) -> None:
    """Check that a model with the ``[task]`` table ``other`` can be evaluated on a run's evaluation examples.

    Raises:
        ConfigError: Naming ``subject`` and the keys that differ.
    """
    if not (keys := comparison.data_differences(config.task, other, is_private=bool(config.privacy))):
        return
    if ":" in config.task["name"]:
        hint = "models of a custom task can be compared only if their options are equal"
    elif set(keys) <= comparison.model_options({**config.task, "group": "any"}):
        hint = "train both with the same task.group, so that these options do not decide which examples are held out"
    else:
        hint = "evaluate each model alone; in a gate, use thresholds under [sites] instead of [against]"
    names = ", ".join(f"task.{key}" for key in keys)
    raise ConfigError(
        f"{subject} cannot be compared on the same examples: they differ in {names}", hint=hint, code="settings_differ"
    )


def check_same_split(config: RunConfig, baseline: RunConfig, subject: str) -> None:
    """Refuse a baseline that may have trained on a run's evaluation examples, as far as the run files show it.

    A warm start inherits its split, so the evaluation checks the models' own headers too.

    Raises:
        ConfigError: Naming ``subject`` and both splits.
    """
    used, trained = _split_of(config), _split_of(baseline)
    if used and trained and (problem := data_checks.comparison_problem(trained, used)):
        raise ConfigError(f"{subject} cannot be compared: {problem}", hint=SPLIT_HINT, code="incomparable")


SPLIT_HINT = "train both with the same [holdout] and task.group, or use thresholds under [sites] instead of [against]"


def has_no_task(subject: str) -> ConfigError:
    """Return the error for a Flower app's model; ``subject`` is the start of the message."""
    return ConfigError(
        f"{subject} a Flower app, which has no task with which sites could evaluate a model",
        hint="evaluate it in the app; a gate's [centre] table can check the app's server-side metrics",
    )


def _split_of(config: RunConfig) -> str | None:
    if config.kind.has_estimates:
        return config.analysis_split()
    if config.run.initial_model and not config.holdout:
        return None
    wanted = data_checks.requested(config.evaluation.split, config.holdout, None)
    return data_checks.effective(wanted, is_private=bool(config.privacy))
