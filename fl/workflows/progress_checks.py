"""Ends a run that trains nothing, or whose evaluation cannot give what the run file asks for.

An update of zero alone proves nothing, because a schedule may be at the rate 0, or the model may have converged. So
each site decides whether it is *idle* (``TrainResult.is_idle``). With secure aggregation, the centre sees only a count.
"""

from __future__ import annotations

from collections.abc import Mapping

from fl.aggregation.transport import list_reasons
from fl.causes import Cause
from fl.errors import RunError
from fl.journal.state import RunState
from fl.metrics import APPROXIMATE_AUROC, combining, loss_name, pooled
from fl.protocol import contributors
from fl.protocol.operations import IS_IDLE
from fl.protocol.tags import Tag, has_tag
from fl.runfile import RunConfig

WARM_UP_ROUNDS = 1
"""For how many rounds a schedule may keep the initial model."""

_TRAINING_HINT = (
    "check the learning rate, and that fit, the optimiser or the script's loop changes the given model in place, "
    "and not a copy"
)


def check_updates(state: RunState, number: int) -> None:
    """Raise a ``RunError`` if every site of a closed round was idle."""
    entry = state.round(number)
    assert entry.closed
    if entry.sum:
        is_idle = entry.sum.is_idle
    else:
        is_idle = all(entry.landed[site].report.get(IS_IDLE) for site in entry.closed.survivors)
    if is_idle:
        raise _trains_nothing(f"in round {number}, the update is zero at every site")


def check_model(state: RunState, number: int, last_round: int) -> None:
    """Raise a ``RunError`` if the first rounds have left the initial model as it was, whatever the sites report."""
    if number != min(WARM_UP_ROUNDS + 1, last_round):
        return
    assert state.initialised
    committed = (state.round(earlier).committed for earlier in range(1, number + 1))
    if all(event and event.model_digest == state.initialised.digest for event in committed):
        raise _trains_nothing(f"the model after round {number} is the initial one")


def _trains_nothing(finding: str) -> RunError:
    message = f"the run trains nothing: {finding}"
    return RunError(message, hint=_TRAINING_HINT, code="trains_nothing", cause=Cause.TRAINS_NOTHING)


def has_evaluated(state: RunState) -> bool:
    """Whether any evaluation at the sites has covered an example."""
    return any(entry.evaluated["sites"].num_examples for entry in state.rounds.values() if "sites" in entry.evaluated)


def check_empty_evaluation(config: RunConfig, state: RunState, number: int, failures: Mapping[str, str]) -> None:
    """Judge an evaluation that all sites have answered without an example. ``failures`` are those of the task.

    Raises:
        RunError: If the task has failed, or if the run file needs metrics that no evaluation has.
    """
    if failures:
        raise not_evaluated(number, list_reasons(failures))
    if (key := needing_metrics(config)) and not has_evaluated(state):
        raise RunError(
            f"{key} needs an evaluation, but no site has an evaluation example that its policy lets it report on",
            hint="see the sites' warnings, add evaluation examples, or leave the key out",
            code="not_evaluated",
            key=key,
        )


def not_evaluated(number: int, reasons: str) -> RunError:
    """Return the error of an evaluation that has failed at every site."""
    hint = "fix the evaluation or evaluation.metrics, or set evaluation.sites_every = 0"
    return RunError(f"no site can evaluate the model of round {number}{reasons}", hint=hint, code="not_evaluated")


def needing_metrics(config: RunConfig) -> str | None:
    """Return a key of the run file that only an evaluation at the sites can satisfy."""
    evaluation = config.evaluation
    keys = [key for key in ("metrics", "best_by", "patience") if getattr(evaluation, key)]
    return f"evaluation.{keys[0]}" if keys and not evaluation.centre_every else None


def check_masked_evaluation(config: RunConfig, state: RunState, number: int) -> None:
    """As ``check_empty_evaluation``, for the evaluation that came with the masked updates of a round."""
    total = state.round(number).sum
    evaluated = state.round(number - 1).evaluated.get("sites") if number > 1 else None
    if total is None or evaluated is None or evaluated.num_examples or config.privacy:
        return
    if any(cause in contributors.CAUSES for cause in evaluated.undefined.values()):  # some site has examples
        return
    warnings = ((site, warning) for site in total.survivors for warning in state.data_warnings.get(site, ()))
    failures = {site: warning for site, warning in warnings if has_tag(warning, Tag.NOT_EVALUATED)}
    check_empty_evaluation(config, state, number - 1, failures if total.failed_evaluations else {})


def check_best_by(config: RunConfig, state: RunState, *, sites_evaluate: bool) -> None:
    """Raise a ``RunError`` if the first evaluations lack the metric that chooses the best round."""
    evaluation = config.evaluation
    if not (evaluation.best_by or evaluation.patience):
        return
    places = {"sites": sites_evaluate, "centre": evaluation.centre_every}
    events = [event for entry in state.rounds.values() for event in entry.evaluated.values()]
    counts = [sum(event.at == place for event in events) for place, is_used in places.items() if is_used]
    names = sorted({name for event in events for name in event.metrics})
    metric = evaluation.best_by or loss_name(names)
    is_first = min(counts, default=0) == 1
    if is_first and any(event.undefined.get(metric) == pooled.MERGED_BINS for event in events):
        raise RunError(
            f"evaluation.best_by is {metric}, but {pooled.MERGED_BINS}",
            cause=Cause.LACKS_METRIC,
            hint="name auroc, brier or loss instead",
            code="lacks_metric",
            key="evaluation.best_by",
        )
    is_approximate = metric == "auroc" and APPROXIMATE_AUROC in names
    if is_first and names and metric not in names and not is_approximate:
        raise RunError(
            f"evaluation.best_by is {metric}, but the metrics are {', '.join(names)}",
            cause=Cause.LACKS_METRIC,
            hint=combining.absence(metric, names) or "name one of these, or have the task report it",
            code="lacks_metric",
            key="evaluation.best_by",
        )
