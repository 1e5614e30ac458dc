"""The centre's part of a personalised run: the checks before round 1, and the final step after the last round.

In the final step each site builds its personalised model from the last global model and stores it. The sites then
evaluate these models, with secure aggregation if the run has it. Each site's success is journaled, so a resumed run
asks only the others. The centre receives metrics, but never a tensor of a personalised model.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
import math
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING

import numpy as np

from fl import seeding
from fl.aggregation import masked_metrics
from fl.aggregation.exchange import Exchange
from fl.aggregation.overrides import site_options
from fl.aggregation.transport import list_reasons
from fl.arrays import F32, Arrays
from fl.config import load
from fl.errors import RunError, TooFewSitesError
from fl.journal import checkpoint, events
from fl.journal.state import RunState
from fl.metrics import combining, ranking
from fl.metrics.diagnostic import Tables
from fl.metrics.score_bins import Edges
from fl.protocol.operations import EvaluatePersonalised, Personalise
from fl.protocol.port import Reply
from fl.runfile import RunConfig
from fl.system.text import counted
from fl.tasks.weights.frozen import LOCAL, base_of, local_names
from fl.workflows import analytics
from fl.workflows.all_sites import AllSites

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

log = logging.getLogger(__name__)

PURPOSE = "personalisation"
EVALUATION = "the evaluation of the personalised models"

LOCAL_RESTARTS = (
    "run.initial_model lacks its local tensors, which stayed in the sites' state of the earlier run, "
    "so each site trains them again from their initial values"
)


def check_model(config: RunConfig, names: Collection[str]) -> None:
    """Refuse a run that cannot use the local tensors of its initial model, which has arrays of these names.

    Raises:
        RunError: Naming the setting.
    """
    if not (local := local_names(names)):
        return
    cause = f"the model has local tensors, such as {local[0]}"
    if config.privacy:
        problem, hint = "which [privacy] cannot account for", "share all trained tensors, or leave out [privacy]"
    elif config.evaluation.centre_every:
        problem, hint = "so the centre has no complete model to evaluate", "set evaluation.centre_every = 0"
    elif config.baseline or config.evaluation.intervals:
        problem = "so there is no complete global model to give intervals for"
        hint = "leave out [baseline] and evaluation.intervals"
    elif not config.uses_site_state:
        problem, hint = "which each site must keep between rounds", "set run.site_state = true"
    else:
        return
    raise RunError(f"{cause}, {problem}", hint=hint)


def warm_start(exchange: Exchange, parent: Arrays, local: Collection[str]) -> Arrays:
    """Return the initial model of a run with these local tensors; they start from the ``parent`` model's values.

    Raises:
        RunError: If the parent lacks a tensor that this run shares, or has no such local tensor.
    """
    if missing := [name for name in local_names(parent) if name not in local]:
        raise RunError(
            f"run.initial_model lacks {missing[0]}, which stayed local in its own run but is shared in this one",
            hint="use the task and the [personalisation] of that run, or start from a complete model",
        )
    if unknown := [name for name in local if name not in parent and LOCAL + name not in parent]:
        raise RunError(
            f"run.initial_model has no tensor {unknown[0]}", hint="use the task and the options that trained it"
        )
    if local_names(parent):
        exchange.warn(LOCAL_RESTARTS)
    shared = [name for name in parent if not (name in local or name.startswith(LOCAL) or base_of([name]))]
    arrays: dict[str, F32] = {name: parent[name] for name in shared}
    arrays |= {LOCAL + name: parent[name if name in parent else LOCAL + name] for name in local}
    return arrays | {base.entry: np.empty(0, np.float32)} if (base := base_of(parent)) else arrays


def is_pending(config: RunConfig, state: RunState) -> bool:
    """Whether a run has a final step that has not finished."""
    has_local = bool(state.initialised and state.initialised.local_tensors)
    return state.personalised is None and (config.personalisation is not None or has_local)


class FinalStep:
    """Has the sites build, store and evaluate their personalised models."""

    def __init__(self, exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> None:
        self._exchange, self._config, self._credentials = exchange, config, credentials
        self._journal, self._state = exchange.journal, exchange.journal.state
        self._method = config.personalisation.method if config.personalisation else "local"
        self._model = checkpoint.model_path(self._journal.directory, self._state.committed_rounds)
        self._seed = seeding.derive(config.run.seed, "personalise")

    def run(self) -> None:
        """Run what is left of the step, and journal its result.

        Raises:
            TooFewSitesError: If no site could build its model.
            StepFailedError: If it lacks a site that the run cannot continue without.
        """
        failures = self._build()
        event = events.Personalised(
            round=self._state.committed_rounds,
            method=self._method,
            survivors=tuple(sorted(self._state.personalised_sites)),
            without=dict(sorted(failures.items())),
        )
        if self._config.evaluation.sites_every and not self._config.privacy:
            event = self._evaluate(event)
        if bad := [
            name for name, value in event.metrics.items() if not (math.isfinite(value) or name in event.undefined)
        ]:
            self._exchange.warn(f"the personalised models' {bad[0]} is not finite; lower the learning rate")
        self._journal.append(event)
        log.info("%s stored a personalised model", counted(len(event.survivors), "site"))

    def _build(self) -> dict[str, str]:
        """Have each site store its model; return the sites that have none, with the reasons."""
        state = self._state
        # Only fine-tuning needs nothing from earlier rounds.
        sites = state.trained.union(self._exchange.online() if self._method == "finetune" else ())
        weights = site_options(self._config, state, state.committed_rounds).get("class_weights", ())
        operation = Personalise(class_weights=tuple(weights))

        def record(replies: list[Reply]) -> None:
            for reply in replies:
                self._journal.append(events.SitePersonalised(site=reply.site))

        pending = AllSites(self._exchange, self._config, PURPOSE, sites - state.personalised_sites)
        failures = pending.request(operation, self._seed, self._model, record)
        if not state.personalised_sites:
            raise TooFewSitesError(
                f"no site could build its personalised model{list_reasons(failures)}",
                hint="all rounds are complete; fix the cause, then fl run resume",
            )
        if failures:
            self._exchange.warn(
                f"{counted(len(failures), 'site has', 'sites have')} no personalised model{list_reasons(failures)}"
            )
        return failures

    def _evaluate(self, event: events.Personalised) -> events.Personalised:
        last = self._state.round(event.round)
        if self._method in ("ditto", "finetune"):
            if self._config.secagg:
                return self._evaluate_masked(event)
            # The cohort of the last evaluation, so that both models are evaluated on the same examples.
            cohort = set(last.evaluation.opened.cohort if last.evaluation else ()).intersection(event.survivors)
            replies, failures = self._ask(EvaluatePersonalised(), cohort or event.survivors)
            return self._with_results(self._with_omissions(event, failures), replies, self._evaluate_again)
        # With only local tensors, the last round's evaluation was that of the personalised models.
        if last.evaluation:
            event = self._with_results(event, list(last.evaluation.landed.values()), lambda sites, edges: None)
        if (found := last.evaluated.get("sites")) is None:
            return event
        return dataclasses.replace(
            event,
            num_examples=found.num_examples,
            metrics=found.metrics,
            undefined=found.undefined,
            tables=found.tables,
        )

    def _with_omissions(self, event: events.Personalised, failures: Mapping[str, str]) -> events.Personalised:
        if failures:
            self._exchange.warn(f"not all personalised models were evaluated{list_reasons(failures)}")
        return dataclasses.replace(event, not_evaluated=tuple(sorted(failures)))

    def _evaluate_again(self, sites: Collection[str], edges: Edges) -> list[Reply] | None:
        replies, failures = self._ask(EvaluatePersonalised(score_edges=edges), sites)
        return None if failures else sorted(replies, key=lambda reply: reply.site)

    def _ask(self, operation: EvaluatePersonalised, sites: Collection[str]) -> tuple[list[Reply], dict[str, str]]:
        replies: list[Reply] = []
        all_sites = AllSites(self._exchange, self._config, EVALUATION, sites)
        with self._exchange.keeping_replies():
            failures = all_sites.request(operation, self._seed, None, replies.extend)
        return replies, failures

    def _with_results(
        self,
        event: events.Personalised,
        results: Collection[Reply | events.EvaluationLanded],
        again: Callable[[Collection[str], Edges], list[Reply] | None],
    ) -> events.Personalised:
        """Return the event with the sites' own metrics, and with those of all their examples."""
        results = sorted((result for result in results if result.num_examples > 0), key=lambda result: result.site)
        asked = self._config.evaluation.metrics or ()
        sites = [result.site for result in results]
        combined = ranking.resolve(asked, combining.combine(asked, results), functools.partial(again, sites))
        return dataclasses.replace(
            event,
            num_examples=sum(result.num_examples for result in results),
            metrics=combined.metrics,
            undefined=combined.undefined,
            tables=combined.tables or None,
            site_metrics={result.site: dict(result.metrics) for result in results},
        )

    def _evaluate_masked(self, event: events.Personalised) -> events.Personalised:
        assert self._config.secagg
        runner = analytics.Analytics(
            self._exchange, self._config, self._credentials, linger_s=self._config.round.linger_s, personalised=True
        )
        answers = runner.at_all(event.survivors, EVALUATION)
        classes = len(self._state.classes.counts) if self._state.classes else 0
        try:
            names = masked_metrics.for_query(self._config, self._exchange.metric_names)
            found = runner.evaluate(self._model, names, answers, classes=classes)
        except TooFewSitesError as err:  # the models are still valid
            self._exchange.warn(f"the personalised models were not evaluated: {err.message}")
            return dataclasses.replace(event, not_evaluated=event.survivors)
        return dataclasses.replace(
            self._with_omissions(event, answers.without),
            num_examples=found["rows"],
            metrics={name: math.nan if value is None else value for name, value in found["metrics"].items()},
            undefined=found.get("undefined", {}),
            tables=load(Tables, found.get("tables", {})) or None,
        )
