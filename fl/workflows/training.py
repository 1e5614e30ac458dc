"""The round engine: opens each round, collects the updates, has the strategy aggregate them, and commits the model.

A round goes through these states, each recorded as an event in the journal::

    opened ──► (updates arrive one by one) ──► closed ──► committed ──► evaluated
      ▲   └──► abandoned: too few sites replied in time
      └────────────┘  at most ``round.attempts`` times; received updates are retained

``Engine.run`` is called once by the process that holds the journal: Flower's ServerApp, a simulation or a test. It
sends requests through ``port.Sites`` and polls for the replies. Secure aggregation and differential privacy are
selected once per run, as a ``fl.workflows.modes.Mode``.

Each method first checks the journal for work that is already done. After a crash the run therefore resumes at the
exact point, and only requests the replies that it does not have. Every wait is bounded: by the deadlines of
``fl.aggregation.waiting.reply_window``, and by the limits of ``fl.runfile.timeouts`` if there are too few sites.

Invariants: an event's files are on disk before the event; the model does not depend on the order of replies; no single
site's reply or failure ends a round. Only the final figures wait for every site; see ``fl.workflows.all_sites``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl import seeding
from fl.aggregation import ancestry, cohort, content_split, data_checks, masked_metrics
from fl.aggregation.exchange import Window
from fl.aggregation.overrides import strategy_options
from fl.aggregation.plain import PlainCollector
from fl.aggregation.variables import Broadcast, check_variables
from fl.aggregation.waiting import site_times
from fl.aggregation.waiting.outages import is_interruption
from fl.aggregation.waiting.reply_window import BUSY, ReplyWindow
from fl.arrays import ArrayFile, Arrays, FileArrays, Layout
from fl.causes import DECLINED, Cause
from fl.config import load, share_or_count, to_dict
from fl.data.holdout import holdout_of
from fl.errors import RunError, TooFewSitesError
from fl.journal import checkpoint, events, live, spool
from fl.journal.best_round import best_round
from fl.journal.checkpoint import BlockAggregator
from fl.journal.event_log import Journal, load_config
from fl.journal.participation import NO_REPLY
from fl.journal.state import EvaluationState, RoundState
from fl.metrics import PERSONALISED, combining, direction_of, ranking, undefined_in
from fl.metrics.diagnostic import Tables
from fl.privacy.guarantee import Guarantee
from fl.protocol import time_parts
from fl.protocol.activity import ReportsActivity
from fl.protocol.operations import Evaluate
from fl.protocol.port import Amendable, Reply, Request, Sites
from fl.runfile import RunConfig
from fl.secagg.parameters import MIN_SITES
from fl.system.text import counted
from fl.tasks.weights import adapters, integer_header
from fl.tasks.weights.frozen import base_of, local_names
from fl.workflows import (
    analytics,
    class_counts,
    complete_model,
    data_statistics,
    early_stopping,
    evidence,
    external_step,
    finer_bins,
    head_start,
    personalisation,
    pooled_values,
    progress_checks,
    retained_models,
    standardisation,
    trial,
    weight_cap,
)
from fl.workflows.all_sites import AllSites, awaited_sites
from fl.workflows.engine import BaseEngine
from fl.workflows.engine import CentreEvaluation as CentreEvaluation
from fl.workflows.initial_model import Created, InitialModel
from fl.workflows.modes import mode_for
from fl.workflows.retry import CohortPolicy, give_up_at_once
from fl.workflows.value_checks import ValueChecks

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

log = logging.getLogger(__name__)

LAST_EVALUATION = "the last evaluation"


class Engine(BaseEngine):
    """Runs a federation's rounds. See ``BaseEngine`` for the arguments and errors."""

    def __init__(
        self,
        journal: Journal,
        config: RunConfig,
        sites: Sites,
        strategy: BlockAggregator,
        *,
        evaluate_centre: CentreEvaluation | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        if not config.kind.has_rounds:
            raise ValueError("this engine only trains; fl.workflows.kinds.engine_for chooses that of another kind")
        check_variables(strategy, config)
        super().__init__(journal, config, sites, strategy, evaluate_centre=evaluate_centre, credentials=credentials)
        self.mode = mode_for(self.exchange, config, credentials)
        self.terms = self.mode.terms
        self.collect = self.mode.collector(strategy)
        self.initial_model = InitialModel(self.exchange, config, self.credentials)
        self._retained_best: int | None = None

    def _recover(self) -> None:
        super()._recover()
        self._drop_damaged(self.state.committed_rounds + 1)

    def _begin(self) -> None:
        self._choose_split()
        if not self.state.committed_rounds:
            external_step.announce(self.exchange, self.config)

    def _execute(self) -> None:
        checkpoint.check_finite(self.journal)
        self.exchange.screen = ValueChecks(self.config, self.state)
        self._standardise()
        self._initialise()
        if not self.terms and class_counts.are_needed(self.config) and self.state.classes is None:
            class_counts.count(self.exchange, self.config, self.credentials)
        if trial.is_pending(self.exchange, self.config):
            trial.run(self.exchange, self.config, self.strategy, sites_evaluate=self._sites_evaluate)
        self._prune(whole=True)  # including files that a crashed process left
        self._await_reconnection()
        number = self.state.committed_rounds or 1
        while number <= self._last_round:
            self._train(number)
            progress_checks.check_model(self.state, number, self._last_round)
            self._evaluate(number)
            progress_checks.check_best_by(self.config, self.state, sites_evaluate=self._sites_evaluate)
            self._stop_if_exhausted(number)
            self._prune()
            number += 1
        if personalisation.is_pending(self.config, self.state):
            personalisation.FinalStep(self.exchange, self.config, self.credentials).run()
        self._complete_retained_models()
        if evidence.is_pending(self.config, self.state):
            evidence.run(self.exchange, self.config, self.credentials)
        if self.state.threshold:  # the model can be exported while the run waits for an external site
            self._complete_models()
        external_step.run(self.exchange, self.config)

    def _await_reconnection(self) -> None:
        """Keep a resumed attempt or evaluation from omitting the sites that have not found a restored centre yet."""
        number = self.state.committed_rounds + 1
        entry = self.state.rounds.get(number)
        if self.exchange.is_simulated or number > self._last_round:
            return
        if entry and entry.current:
            silent = set(entry.current.cohort).difference(entry.landed, entry.failed)
            self.exchange.await_reconnection(f"round {number}", silent)
        elif number > 1 and not self.exchange.online():
            self.exchange.await_reconnection(f"round {number}", self._last_survivors(number))

    def _complete_retained_models(self) -> None:
        retained_models.warn_about_best_by(self.exchange, self.config)
        for number in dict.fromkeys(filter(None, (self.state.committed_rounds, self._best_to_retain()))):
            sites: Collection[str] = self.state.evaluating_sites(number)
            following = self.state.rounds.get(number + 1)
            if following and following.sum and not following.sum.evaluation_rows:  # a query evaluated this model
                sites = self._evaluation_cohort(number)
            retained_models.complete(self.exchange, self.config, self.credentials, number, sorted(sites))

    @property
    def _last_round(self) -> int:
        return self.state.stopped.round if self.state.stopped else self.config.run.rounds

    def _stop_if_exhausted(self, number: int) -> None:
        """Make this round the last if ``evaluation.patience`` has run out, and evaluate it as such."""
        if self.state.stopped is None and (event := early_stopping.decide(self.config, self.state)):
            self.journal.append(event)
            log.info("stopping early after round %d", number)
            self._evaluate(number)

    def _fail(self, error: RunError) -> None:
        """A run whose privacy budget is spent completes with the model that it has."""
        if budget_error := self.mode.budget_error():
            self.mode.check_model(self.evaluate_centre)
            self._complete_models()
            if self.config.personalisation:
                self.exchange.warn("the run ended early, so the sites have not fine-tuned its model")
            if self.config.baseline:
                self.exchange.warn("the run ended early, so the sites have not trained their local baselines")
            self._end("completed", budget_error.message)
            raise budget_error from error
        super()._fail(error)

    def _finish(self) -> str:
        self.mode.check_model(self.evaluate_centre)
        self._complete_models()
        self._warn_about_metric_names()
        self._warn_about_earlier_evaluations()
        rounds = self.state.committed_rounds
        non_finite = self.state.not_finite
        caveat = f", and {' and '.join(non_finite)} not finite in the last evaluation" if non_finite else ""
        if stopped := self.state.stopped:
            evaluations = counted(stopped.patience, "evaluation")
            caveat = f", stopped early because {stopped.metric} did not improve in {evaluations}{caveat}"
        return f"{counted(rounds, 'round')}{caveat}"

    def _warn_about_metric_names(self) -> None:
        """Warn about settings that name a metric which the run did not report, as a misspelt name does."""
        config, rounds = self.config, self.state.rounds.values()
        if config.privacy or not any(entry.evaluated for entry in rounds):
            return
        reports = [event.metrics for entry in rounds for event in entry.evaluated.values()]
        reports += [entry.committed.metrics for entry in rounds if entry.committed]
        known = {"loss", "accuracy", *(config.evaluation.metrics or ())}.union(*reports)
        known.update(combining.own_names(known))
        named = dict.fromkeys(config.secagg.metrics if config.secagg else (), "secagg.metrics")
        directions = config.evaluation.directions or {}
        # They include those of a custom task, which may declare more than this run measures.
        if ":" not in config.task["name"] or not all(direction_of(name, directions) for name in known):
            named = dict.fromkeys(directions, "evaluation.directions") | named
        for name, key in named.items():
            if name.removeprefix(PERSONALISED) not in known:
                self.exchange.warn(f"{name} in {key} has no effect: the run has no such metric; check its name")

    def _warn_about_earlier_evaluations(self) -> None:
        """Warn if the task failed in an evaluation at a site that the summary, which covers the last one, omits."""
        evaluations = [entry.evaluation for _, entry in sorted(self.state.rounds.items()) if entry.evaluation]
        failures = [
            failure
            for evaluation in evaluations
            for site, failure in sorted(evaluation.failed.items())
            if failure.code == "task_failed" and site not in evaluations[-1].failed
        ]
        if failures:
            first = failures[0]
            sites = counted(len({failure.site for failure in failures}), "site")
            rounds = counted(len({failure.round for failure in failures}), "earlier round")
            self.exchange.warn(
                f"evaluation failed at {sites} in {rounds}, so the rounds' metrics cover different data; "
                f"round {first.round}, {first.site}: {first.reason}"
            )

    def _complete_models(self) -> None:
        """Add the frozen parameters and any threshold to the final model, and to the best one if it is retained."""
        complete_model.complete(self.journal, filter(None, (self.state.committed_rounds, self._best_to_retain())))

    # ---- round 0: the initial model ----

    def _choose_split(self) -> None:
        """Set the train/evaluation split method: the journal's, the run file's, or that of the initial model."""
        parent, chosen = self.config.run.initial_model, self.config.evaluation.split
        method = self.state.split
        if not method:
            if parent:
                data_checks.check_initial_model(parent)
            inherited = data_checks.of_model(parent, assume_pretrained=self.config.evaluation.assume_pretrained)
            method = self.mode.split(data_checks.requested(chosen, self.config.holdout, inherited))
            if inherited and data_checks.may_overlap(inherited, method):
                self.exchange.warn(data_checks.mismatch(inherited, method))
            elif inherited == data_checks.POSITION and not chosen:
                self.exchange.warn(data_checks.BY_POSITION)
        model = Path(parent) if parent else None
        lineage = data_checks.Lineage.of(model) if model else None
        external_step.check_untrained(self.config, lineage)
        if self.state.initialised:
            model = checkpoint.model_path(self.journal.directory, self.state.committed_rounds)
        self.exchange.use_split(method, lineage, is_by_content=content_split.applies(self.config.task, model))

    def _standardise(self) -> None:
        """Apply global standardisation at the sites and the centre: the existing model's, or as ``[data]`` asks."""
        overrides: Mapping[str, Any] = {}
        if self.state.initialised or self.config.run.initial_model:
            newest = checkpoint.model_path(self.journal.directory, self.state.committed_rounds)
            with ArrayFile(newest if self.state.initialised else Path(str(self.config.run.initial_model))) as model:
                overrides = standardisation.of_model(model)
        if not overrides and self.config.data and self.config.data.needs_query:
            overrides = self._data_statistics()
        if not overrides and self.calls_pooled and not self.state.initialised:
            measured = self.state.measured or pooled_values.compute(self.exchange, self.config, self.credentials)
            overrides = measured.agreed if measured else {}
        self.exchange.amend(overrides)
        centre: object = self.evaluate_centre
        if overrides and isinstance(centre, Amendable):
            centre.amend(overrides)

    def _data_statistics(self) -> Mapping[str, Any]:
        """Return the overrides that ``[data]`` derives. A run that began without them must continue so."""
        if not (self.state.measured or self.state.initialised):
            try:
                data_statistics.compute_standardisation(self.exchange, self.config, self.credentials)
            except data_statistics.DeclinedError as err:
                raise TooFewSitesError(
                    f"the columns cannot be scaled, because the statistics for [data] are unavailable: {err.message}",
                    hint="correct what the sites report; if they may not release statistics, set task.scale",
                    code="no_statistics",
                    cause=err.cause,
                    key="task.scale",
                ) from err
        return self.state.measured.agreed if self.state.measured else {}

    def _initialise(self) -> None:
        if self.state.initialised:
            return
        spool.discard_sums(self.journal)  # of [data], whose result is journaled
        path = checkpoint.model_path(self.journal.directory, 0)
        self.journal.round_directory(0)
        if self.config.run.initial_model:
            initial = FileArrays(Path(self.config.run.initial_model), "")  # releases its pages as they are read
            with initial.file:
                adapters.check_table(self.config.task, initial.file)
                arrays = complete_model.trained_arrays(initial.file) or initial
                must_rehearse = self.terms and ":" in self.config.task["name"]  # whether it can train privately
                if must_rehearse or self.config.personalisation or local_names(arrays):
                    local = self.initial_model.local_names()  # only a site can tell
                    if local or local_names(arrays):
                        arrays = personalisation.warm_start(self.exchange, arrays, local)
                layout, digest = self._spool_model(path, arrays, integer_header.names_in(initial.file.metadata))
                del arrays
            created = Created(layout, digest, self.config.run.initial_model)
        else:
            created = self.initial_model.create(partial(self._spool_model, path))
        layout = created.layout
        names = dict(layout.entries)
        personalisation.check_model(self.config, names)
        event = events.ModelInitialised(
            source=created.source, digest=created.digest, parameters=layout.size, sites=created.sites
        )
        if self.config.run.send_frozen is not False:
            self.initial_model.fetch_base(layout, first=next(iter(event.built_by), ""))
        split = "" if self.exchange.split == data_checks.POSITION else self.exchange.split
        event = dataclasses.replace(event, split=split, local_tensors=len(local_names(names)))
        if self._initial_guarantee:
            event = dataclasses.replace(event, guarantee=to_dict(self._initial_guarantee))
        if (base := base_of(names)) and base.size_bytes:
            event = dataclasses.replace(event, base=base.digest, base_bytes=base.size_bytes)
        if not Broadcast(self.journal, self.strategy).is_uniform:
            event = dataclasses.replace(event, weight_cap=self._choose_weight_cap())
        self.journal.append(event)

    def _choose_weight_cap(self) -> int:
        return weight_cap.choose(self.exchange, self.config, self.credentials)

    @functools.cached_property
    def _initial_guarantee(self) -> Guarantee | None:
        if not self.terms:
            return None
        simulation = load_config(self.journal.directory).get("simulation")  # only the journal marks every simulation
        return ancestry.at_start({**self.config.to_dict(), "simulation": simulation})

    def _spool_model(self, path: Path, arrays: Arrays, integers: object) -> tuple[Layout, str]:
        header = standardisation.as_header(self.exchange.agreed) | data_checks.as_header(self.exchange.split)
        header |= adapters.as_header(self.config.task, Layout.of(arrays))
        header |= content_split.as_header(self.config.task, is_by_content=self.exchange.splits_by_content)
        header |= integer_header.as_header(integers)
        header |= ancestry.as_header(self._initial_guarantee)
        return spool.spool(path, arrays, None, metadata=header)

    # ---- train: from sites' updates to the next model ----

    def _train(self, number: int) -> None:
        if self.state.round(number).committed:
            return
        if not self.state.round(number).closed:
            self._collect_updates(number)
        progress_checks.check_updates(self.state, number)
        self._complete_evaluation(number - 1)
        strategy_options(self.strategy, self.journal, self.config, number)  # if the run resumed after the round closed
        metrics = self.mode.close(number, self._record_evaluation)
        checkpoint.commit(self.journal, number, self.strategy, metrics, header=self.mode.header(number))
        committed = self.state.round(number).committed
        assert committed
        log.info("round %d committed: %s", number, _format_metrics(committed.metrics))
        if self._sites_evaluate:
            progress_checks.check_masked_evaluation(self.config, self.state, number)

    def _collect_updates(self, number: int) -> None:
        """Make attempts until one reaches its quorum. An outage or a lack of a window, approval or space is free."""
        entry = self.state.round(number)
        failed_attempts = 0
        owner_wait = None  # starts when the first attempt is abandoned
        space_wait = self.exchange.window(self.config.round.wait_s)
        while failed_attempts < self.config.round.attempts:
            resumed = entry.current
            if resumed and not self.state._is_attempt_charged:  # after a restore, or a crash just after it was opened
                self.mode.charge(resumed)
            opened = resumed or self._open_round(number)
            collected = self.collect(opened, resumed=resumed is not None)
            reason = collected.because
            survivors = collected.survivors
            answered = len(survivors) or collected.answered  # a failed secure sum has replies, but no survivors
            missing = tuple(site for site in opened.cohort if site not in survivors)
            awaits_consent = not set(missing).isdisjoint(self.exchange.approvals.asked_midway())
            if len(survivors) >= opened.quorum and not awaits_consent:
                self.journal.append(
                    events.RoundClosed(
                        round=number,
                        attempt=opened.attempt,
                        because=reason,
                        cause=collected.cause,
                        survivors=survivors,
                        missing=missing,
                    )
                )
                return
            self.journal.append(
                events.RoundAbandoned(
                    round=number,
                    attempt=opened.attempt,
                    because=reason,
                    cause=collected.cause,
                    landed=answered,
                    quorum=opened.quorum,
                )
            )
            # The collector limits these attempts.
            if collected.cause in (*DECLINED, Cause.LOST_CONTRIBUTORS):
                log.info("round %d is masked again, because %s", number, reason)
                continue
            if self._would_fail_again(entry, opened):
                break
            log.warning("round %d attempt %d abandoned: %s", number, opened.attempt, reason)

            postponed = self.exchange.closed()
            max_survivors = len(survivors) + sum(site in postponed for site in opened.cohort)
            owner_wait = owner_wait or self.exchange.training_window_timeout()
            depends_on_owners = max_survivors >= opened.quorum or self.exchange.approvals.pending(opened.cohort)
            if depends_on_owners and owner_wait.left_s:
                continue  # _open_round waits for the training windows and approvals
            shortfall = opened.quorum - max(answered, max_survivors)
            if resumed and self.config.secagg and not collected.stage:  # the centre has restarted
                continue
            # One outage can end a secure attempt before the other sites have answered.
            if self.exchange.is_outage(missing, needed=1 if self.config.secagg else shortfall):
                continue  # _open_round waits for the sites
            waited_for_space = self.exchange.await_space(entry.failed, space_wait, needed=shortfall)
            if not waited_for_space:  # a full disk does not use up an attempt
                failed_attempts += 1
        raise self._quorum_error(entry, opened, answered, collected.stage)

    def _would_fail_again(self, entry: RoundState, opened: events.RoundOpened) -> bool:
        """Return whether another attempt needs overdue sites, or would only repeat a simulated task's exception."""
        overdue = {site for site, failure in entry.failed.items() if failure.code == site_times.OVERDUE}
        needs_overdue_sites = bool(overdue) and opened.online - len(overdue) < opened.quorum
        return needs_overdue_sites or overdue.issuperset(opened.cohort) or self.exchange.is_retry_futile()

    def _quorum_error(
        self, entry: RoundState, opened: events.RoundOpened, answered: int, stage: str
    ) -> TooFewSitesError:
        """Return the error of a round whose last attempt has missed its quorum."""
        details = f" ({live.STAGE_NAMES[stage]})" if stage else ""
        if entry.failed:
            first_site = min(entry.failed)
            details += f"; {first_site}: {entry.failed[first_site].reason}"
        details += self.exchange.explain_minimum(answered)
        return TooFewSitesError(
            f"round {opened.round}: {answered} of {opened.quorum} needed sites answered "
            f"in {counted(len(entry.opened), 'attempt')}{details}",
            cause=Cause.UNAVAILABLE,
            hint=self._failure_hint(entry),
        )

    def _failure_hint(self, entry: RoundState) -> str:
        """Name the setting that ended a round's last attempt, if it ran out of time. A resumed run would keep it."""
        key = "round.deadline_max_s" if self.config.round.deadline_s == "auto" else "round.deadline_s"
        if any(failure.code in (site_times.OVERDUE, BUSY) for failure in entry.failed.values()):
            return f"start a new run with a higher {key}, or with less work in each round; after a hang, fl run resume"
        hint = "fl run report shows each site's reason; fix it, then fl run resume"
        return hint if entry.failed else f"{hint}; if the sites need more time, start a new run with a higher {key}"

    def _open_round(self, number: int) -> events.RoundOpened:
        """Wait for enough sites, and open an attempt."""
        self.mode.await_cohort(number, self._round_length_s(number), partial(self._excluded_sites, number))
        online = self.exchange.await_sites(
            f"round {number}",
            ahead_s=self.config.round.open_for_s or 0.0,
            returning=self._last_survivors(number),
            without=partial(self._excluded_sites, number),
        )
        return self._open_attempt(number, online)

    def _open_attempt(self, number: int, online: Sequence[str]) -> events.RoundOpened:
        """Select the cohort from the online sites, and journal it before any request is sent."""
        open_for_s = self.config.round.open_for_s or 0.0
        entry = self.state.round(number)
        attempt = len(entry.opened) + 1
        chosen = cohort.plan(
            self.config.round,
            online,
            entry.landed,
            seed=seeding.derive(self.config.run.seed, "cohort", number, attempt - len(entry.declines)),
            minimum=self.exchange.minimum,
        )
        is_equal_time = self.config.round.work == "equal_time"
        assert self.state.model_digest
        opened = events.RoundOpened(
            round=number,
            attempt=attempt,
            seed=self._round_seed(number),
            online=len(online),
            cohort=chosen.cohort,
            wanted=chosen.wanted,
            quorum=chosen.quorum,
            deadline_s=self._deadline_s(number),
            model_digest=self.state.model_digest,
            **(self.mode.equal_time(self._before(number), chosen.cohort) if is_equal_time else {}),
            open_until_s=round(self.journal.clock.unix_time() + open_for_s, 3) if open_for_s else 0.0,
        )
        self.journal.append(opened)
        self.mode.charge(opened)
        return opened

    def _round_seed(self, number: int) -> int:
        """Return the seed with which the sites train in a round."""
        skipped_rounds = self.state.spent
        if self.config.secagg:
            skipped_rounds += self.state.round_offset
        if skipped_rounds:  # a new seed, so that updates whose sum may have been revealed are not recomputed
            return seeding.derive(self.config.run.seed, "round", number, skipped_rounds)
        return seeding.derive(self.config.run.seed, "round", number)

    def _excluded_sites(self, number: int, sites: Sequence[str]) -> Mapping[str, str]:
        """Return the sites to exclude from a round, with the reasons."""
        return {**self.mode.left_out(number, sites), **self.collect.left_out(number, sites)}

    def _drop_damaged(self, number: int) -> None:
        """Discard updates that were damaged on disk, so that they are requested again."""
        dropped = list(spool.damaged(self.journal, number))
        for landed, reason in dropped:
            self.journal.append(events.UpdateDropped(round=number, site=landed.site, reason=reason))
        if dropped:
            (first, reason), others = dropped[0], len(dropped) - 1
            more = f" and {others} more are" if others else " is"
            log.warning("round %d: the update of %s%s requested again: %s", number, first.site, more, reason)

    # ---- evaluate: at the sites, at the centre ----

    @property
    def _sites_evaluate(self) -> bool:
        reports_metrics = not (self.terms and self.terms.protects == "site")
        has_test_set = not holdout_of(self.exchange.split).is_empty
        return bool(self.config.evaluation.sites_every) and has_test_set and reports_metrics

    def _evaluate(self, number: int) -> None:
        entry = self.state.round(number)
        # With site state, the request also tells the sites which round was aggregated last.
        is_useful = self.config.uses_site_state or not holdout_of(self.exchange.split).is_empty
        is_due = self._due(self.config.evaluation.sites_every, number)
        is_due |= number == self._last_round and self.config._asks_for_intervals  # which need the metrics' names
        if is_useful and is_due and "sites" not in entry.evaluated:
            if self.mode.evaluates_separately:
                self._evaluate_at_sites(number)
            elif self.mode.evaluates_last_model and number == self._last_round:
                self._evaluate_last(number)
            elif self.mode.evaluates_last_model and self._next_round_cannot_evaluate(number):
                with contextlib.suppress(TooFewSitesError):  # then its sites do
                    self._evaluate_masked(number, self._evaluation_cohort(number))
        if self._due(self.config.evaluation.centre_every, number) and "centre" not in entry.evaluated:
            assert self.evaluate_centre
            with ArrayFile(checkpoint.model_path(self.journal.directory, number)) as model:
                num_examples, metrics = self.evaluate_centre(model.arrays())
            logged = getattr(self.evaluate_centre, "_warnings", ())
            if new := tuple(sorted(set(logged).difference(self.state.warnings))):
                self.journal.append(events.DataChecked(warnings=new))
            tables = getattr(self.evaluate_centre, "tables", None)
            self._record_evaluation(number, "centre", num_examples, 1, metrics, tables=tables)

    def _due(self, every: int, number: int) -> bool:
        return every > 0 and (number % every == 0 or number == self._last_round)

    def _evaluation_cohort(self, number: int) -> tuple[str, ...]:
        online, closed = self.exchange.online(), self.exchange.closed()
        if closed and not closed.keys() >= set(online):
            online = [site for site in online if site not in closed]
        size = share_or_count(self.config.evaluation.cohort, len(online))
        if self.config.secagg:
            size = max(size, min(MIN_SITES, len(online)))
        return cohort.draw(online, size, seed=seeding.derive(self.config.run.seed, "evaluation cohort", number))

    def _awaited_evaluators(self, number: int) -> Collection[str]:
        """Return the sites that an evaluation must cover: none, unless it is the last and samples no cohort."""
        share = self.config.evaluation.cohort
        is_sampled = isinstance(share, int) or share < 1
        if self.config.secagg and self.config._asks_for_intervals:  # which reuse the masked sum, and cover all sites
            is_sampled = False
        is_awaited = number == self._last_round and not is_sampled and not self.state.has_no_evaluation
        return awaited_sites(self.exchange, self.config) if is_awaited else ()

    def _evaluate_at_sites(self, number: int) -> None:
        entry = self.state.round(number)
        awaited = self._awaited_evaluators(number)
        if entry.evaluation is None:
            if number == self._last_round:
                self._free_stragglers(number)
            if number == self._last_round and not awaited:
                with contextlib.suppress(TooFewSitesError):  # the summary names the sites that are missing
                    self._await_sample(number, needed=1)
            asked_sites = tuple(sorted({*self._evaluation_cohort(number), *awaited}))
            self.journal.append(
                events.EvaluationOpened(round=number, cohort=asked_sites, deadline_s=self._deadline_s(number + 1))
            )
        evaluation = entry.evaluation
        assert evaluation
        if awaited:
            pending = set(evaluation.opened.cohort).difference(evaluation.landed)
            all_sites = AllSites(self.exchange, self.config, LAST_EVALUATION, pending)
            all_sites.each(partial(self._ask_evaluation, number), repeats_others=False)
        else:
            self._collect_evaluation(number, evaluation)
        self._record_unmasked(number)

    def _collect_evaluation(self, number: int, evaluation: EvaluationState) -> None:
        """Ask the cohort until one site has answered, or in the last round until no outage prevents the quorum."""
        exchange = self.exchange
        cohort = evaluation.opened.cohort
        is_last = number == self._last_round  # no later evaluation makes up for this one
        quorum = share_or_count(self.config.round.quorum, len(cohort)) if is_last else 1
        # If the failures ended the run, its resumption asks those sites again.
        retried = {} if any(reply.num_examples for reply in evaluation.landed.values()) else dict(evaluation.failed)

        def choose() -> Sequence[str]:
            failed = {
                site
                for site, failure in evaluation.failed.items()
                if failure is not retried.get(site)
                and not (is_interruption(failure) or failure.cause is Cause.DISK_FULL)
            }
            return sorted(set(cohort).difference(evaluation.landed, failed))

        def ask(sites: Sequence[str]) -> None:
            closed = exchange.closed()
            self._ask_evaluation(number, [site for site in sites if site not in closed], {})
            if len(evaluation.landed) < quorum:
                raise TooFewSitesError(f"too few sites have evaluated round {number}", cause=Cause.UNAVAILABLE)

        def is_excused(sites: Sequence[str], max_wait: Window) -> bool:
            missing = set(sites).difference(evaluation.landed, exchange.not_awaited)
            if is_last and exchange.await_outage(LAST_EVALUATION, missing, needed=quorum - len(evaluation.landed)):
                return True
            # One reply is enough; do not wait a day for other training windows.
            return not evaluation.landed and exchange.await_hours(f"evaluation {number}", sites, max_wait)

        with contextlib.suppress(TooFewSitesError):  # the summary names the sites that are missing
            CohortPolicy(choose, is_excused, give_up_at_once).retry(exchange, ask)

    def _ask_evaluation(self, number: int, sites: Sequence[str], reasons: dict[str, str]) -> None:
        """Ask sites once for their unmasked evaluation, and add those that fail to ``reasons``."""
        evaluation = self.state.round(number).evaluation
        assert evaluation
        seed = seeding.derive(self.config.run.seed, "evaluate", number)
        request = Evaluate().request(round=number, attempt=1, seed=seed)
        asked_at = self.journal.clock.monotonic()  # the first site downloads while the others are being asked
        with ArrayFile(checkpoint.model_path(self.journal.directory, number)) as model:
            if sites:
                self.exchange.sites.ask(sites, request, model)
        needed = share_or_count(self.config.round.quorum, len(evaluation.opened.cohort)) - len(evaluation.landed)
        needed = max(needed, len(set(self._awaited_evaluators(number)).intersection(sites)))
        common_s = evaluation.opened.deadline_s
        window = ReplyWindow(self.exchange, common_s, history_of=site_times.of_evaluation, needed=needed)
        with self._allow_head_start(request) as on_poll:
            for reply, _ in window.replies(request, set(sites), on_poll=on_poll):
                waited_s = round(self.journal.clock.monotonic() - asked_at, 3)
                self.exchange.process_reply(reply, waited_s, partial(self._store_evaluation, waited_s))
        for site in set(sites).difference(evaluation.landed):
            reasons[site] = evaluation.failed[site].reason if site in evaluation.failed else NO_REPLY

    def _record_unmasked(self, number: int) -> None:
        """Journal the evaluation that the sites have sent, once its score bins are fine enough."""
        evaluation = self.state.round(number).evaluation
        assert evaluation
        landed = [evaluation.landed[site] for site in sorted(evaluation.landed)]
        combined = combining.combine(self.config.evaluation.metrics or (), landed)
        following = self.state.rounds.get(number + 1)
        if ranking.is_unresolved(combined.undefined) and following and following.opened and not following.closed:
            return  # a request would cancel the sites' head start; see ``_complete_evaluation``
        is_awaited = bool(self._awaited_evaluators(number))
        combined = finer_bins.resolve(self.exchange, self.config, number, combined, is_awaited=is_awaited)
        num_examples = sum(entry.num_examples for entry in landed)
        if not num_examples:
            self._check_empty_evaluation(number)
        if landed and not num_examples:
            self.exchange.warn(
                "no site has an evaluation example that its policy lets it report on, so the model is not evaluated; "
                "see the sites' warnings, or add examples"
            )
        self._record_evaluation(
            number, "sites", num_examples, len(landed), combined.metrics, combined.undefined, combined.tables
        )

    def _complete_evaluation(self, number: int) -> None:
        """Repeat an evaluation that overlapped the next round, if it needs finer score bins or has parts to open."""
        if not number or "sites" in self.state.round(number).evaluated:
            return
        total = self.state.round(number + 1).sum
        if self.state.round(number).evaluation:
            self._record_unmasked(number)
        elif total and masked_metrics.needs_repeating(total):
            try:  # a sum without rows has revealed nothing, and the sites that lack them will refuse
                self._evaluate_masked(number, total.survivors, is_repeated=bool(total.evaluation_rows))
            except TooFewSitesError:
                self.journal.append(masked_metrics.evaluation_in(total))

    def _check_empty_evaluation(self, number: int) -> None:
        """Judge an unmasked evaluation without examples, unless other sites or a later reply might have had some."""
        evaluation = self.state.round(number).evaluation
        assert evaluation
        asked = set(evaluation.opened.cohort)
        failed = {site: failure for site, failure in evaluation.failed.items() if site not in evaluation.landed}
        failures = {site: failure.reason for site, failure in failed.items() if failure.code == "task_failed"}
        is_answered = bool(asked) and asked <= {*evaluation.landed, *failures}
        is_sample = not asked.issuperset(self.exchange.online())
        is_first_failure = bool(failures) and not progress_checks.has_evaluated(self.state)
        if self._sites_evaluate and is_answered and (is_first_failure or not is_sample):
            progress_checks.check_empty_evaluation(self.config, self.state, number, failures)

    def _allow_head_start(self, evaluation: Request) -> contextlib.AbstractContextManager[head_start.OnPoll]:
        def open_round(online: Sequence[str]) -> events.RoundOpened:
            self._prune()  # so that the disk does not hold the updates of two rounds
            return self._open_attempt(evaluation.round + 1, online)

        # No reply is read while the centre evaluates, which would falsify the times of the early sites.
        evaluates_at_centre = self._due(self.config.evaluation.centre_every, evaluation.round)
        if evaluates_at_centre or not isinstance(self.collect, PlainCollector):
            return contextlib.nullcontext(lambda waiting: None)
        return head_start.during_evaluation(self.collect, self.config, evaluation, open_round)

    def _free_stragglers(self, number: int) -> None:
        """Withdraw the last round's open requests, whose updates no round can use."""
        sites = self.exchange.sites
        closed = self.state.round(number).closed
        if closed and isinstance(sites, ReportsActivity) and self.config.round.deadline_s == "auto":
            sites.withdraw(set(closed.missing))

    def _await_sample(self, number: int, *, needed: int) -> Sequence[str]:
        """Wait for the sites as before a round, for a last evaluation that needs no particular ones."""
        return self.exchange.await_sites(LAST_EVALUATION, returning=self._last_survivors(number + 1), needed=needed)

    def _next_round_cannot_evaluate(self, number: int) -> bool:
        """Whether an evaluation with the next masked updates would cover other sites, or stop the run too late."""
        following = self.state.rounds.get(number + 1)
        if following and following.opened:
            return False
        opened = self.state.round(number).opened[-1]
        num_evaluating = share_or_count(self.config.evaluation.cohort, opened.online)
        is_sampled = min(opened.wanted, num_evaluating) < opened.online
        return is_sampled or early_stopping.may_stop_next(self.config, self.state)

    def _evaluate_last(self, number: int) -> None:
        """Evaluate the last model with a masked query, because no further round carries its metrics."""
        self._free_stragglers(number)
        if self.state.has_no_evaluation:
            return

        def choose() -> Sequence[str]:
            self.mode.await_cohort(number, self._round_length_s(number + 1), lambda sites: {})
            return self._await_sample(number, needed=self.exchange.minimum)

        def evaluate_sample(_online: Sequence[str]) -> None:
            is_sampled = self.config.evaluation.cohort != 1
            self._evaluate_masked(number, self._evaluation_cohort(number) if is_sampled else None)

        try:
            if awaited := self._awaited_evaluators(number):
                self._evaluate_masked(number, sorted({*self.exchange.online(), *awaited}), is_awaited=True)
            else:
                policy = CohortPolicy(choose, lambda sites, _: self.exchange.is_outage(sites), give_up_at_once)
                policy.retry(self.exchange, evaluate_sample)
        except TooFewSitesError as err:  # the model is still valid
            self.exchange.warn(f"the last model was not evaluated at the sites: {err.message}")

    def _evaluate_masked(
        self, number: int, sites: Sequence[str] | None, *, is_repeated: bool = False, is_awaited: bool = False
    ) -> None:
        """Evaluate a model with a masked query at some sites, or at all.

        A repeated evaluation needs all of its sites, because the difference of the sums would reveal the others'.
        With ``is_awaited``, the sum waits for its sites; see ``all_sites``.

        Raises:
            TooFewSitesError: If the sum fails.
        """
        runner = analytics.Analytics(self.exchange, self.config, self.credentials, linger_s=self.config.round.linger_s)
        classes = len(self.state.classes.counts) if self.state.classes else 0
        file = checkpoint.model_path(self.journal.directory, number)
        names = masked_metrics.for_query(self.config, self.exchange.metric_names)
        answers = analytics.Participation()
        if is_repeated:
            runner.aggregator.needs_all = True
            runner.aggregator.label = f"finer bins {number}"
            answers.ready = {site: {} for site in sites or ()}
        elif is_awaited:
            answers = runner.at_all(sites or (), LAST_EVALUATION)
        else:
            runner.find_ready(answers, None, sites)
        try:
            found = runner.evaluate(file, names, answers, classes=classes)
        except TooFewSitesError as err:
            have_all_refused = bool(answers.ready) and runner.aggregator.refusals >= answers.ready.keys()
            is_needed = progress_checks.needing_metrics(self.config) and not progress_checks.has_evaluated(self.state)
            if have_all_refused and is_needed and number == self._last_round:
                raise progress_checks.not_evaluated(number, f": {err.message}") from err
            raise
        metrics = {name: math.nan if value is None else value for name, value in found["metrics"].items()}
        undefined, tables = found.get("undefined", {}), load(Tables, found.get("tables", {}))
        self._record_evaluation(number, "sites", found["rows"], len(answers.sites), metrics, undefined, tables)

    def _store_evaluation(self, waited_s: float, reply: Reply) -> None:
        if reply.num_examples < 0 or (reply.num_examples == 0 and (reply.metrics or reply.sums)):
            raise spool.UnusableError("no_examples", f"evaluated on {reply.num_examples} examples")
        times_s = time_parts.checked(reply.report, [time_parts.TRANSFER_S], waited_s)
        self.journal.defer(
            events.EvaluationLanded(
                round=reply.request.round,
                site=reply.site,
                num_examples=reply.num_examples,
                metrics=dict(reply.metrics),
                sums=dict(reply.sums),
                waited_s=waited_s,
                transfer_s=round(times_s.get(time_parts.TRANSFER_S, 0.0), 3),
            )
        )

    def _record_evaluation(
        self,
        number: int,
        at: str,
        num_examples: int,
        sites: int,
        metrics: Mapping[str, float],
        undefined: dict[str, str] | None = None,
        tables: Tables | None = None,
    ) -> None:
        if undefined is None:
            undefined = undefined_in(metrics, self.config.evaluation.metrics or ())
        self.journal.append(
            events.Evaluated(
                round=number,
                at=at,
                num_examples=num_examples,
                sites=sites,
                metrics=dict(metrics),
                undefined=undefined,
                tables=tables or None,
            )
        )
        log.info("round %d evaluated at the %s: %s", number, at, _format_metrics(metrics))

    # ---- earlier rounds ----

    def _last_survivors(self, number: int) -> Collection[str]:
        closed = self.state.round(number - 1).closed if number > 1 else None
        return closed.survivors if closed else ()

    def _before(self, number: int) -> Iterator[RoundState]:
        """Return the earlier rounds, newest first."""
        return (self.state.round(before) for before in range(number - 1, 0, -1))

    def _deadline_s(self, number: int) -> float:
        return cohort.deadline_s(self.config.round, self._before(number))

    def _round_length_s(self, number: int) -> float:
        """Return for how long a secure round needs its sites. It may work beyond its automatic deadline."""
        deadline_s = self._deadline_s(number)
        stages = self.state.round(number - 1).stages if number > 1 else []
        if self.config.round.deadline_s != "auto":
            return deadline_s
        return max([deadline_s, *(own_s for stage in stages for own_s in stage.each_s.values())])

    def _prune(self, *, whole: bool = False) -> None:
        keep = self.config.journal
        best = self._best_to_retain()
        whole |= best != self._retained_best  # the previous best model may be anywhere
        self._retained_best = best
        checkpoint.prune(
            self.journal,
            keep_updates=keep.keep_updates,
            keep_models=keep.keep_models,
            whole=whole,
            keep=best,
            keep_initial=self.config.baseline is not None,
        )

    def _best_to_retain(self) -> int | None:
        if not self.config.journal.keep_best:
            return None
        best = best_round(self.state, self.config.evaluation.best_by, directions=self.config.evaluation.directions)
        return best.round if best else None


def _format_metrics(metrics: Mapping[str, float]) -> str:
    return ", ".join(f"{name} {value:.4f}" for name, value in metrics.items()) or "no metrics"
