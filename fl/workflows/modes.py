"""What secure aggregation and differential privacy change in a training run. The engine chooses one mode per run."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fl.aggregation import ancestry, cohort, data_checks, private
from fl.aggregation.exchange import Exchange
from fl.aggregation.overrides import site_options, strategy_options
from fl.aggregation.plain import Collector, PlainCollector
from fl.errors import BudgetError
from fl.journal import checkpoint, events
from fl.journal.checkpoint import BlockAggregator
from fl.journal.state import RoundState
from fl.metrics import weighted_mean
from fl.protocol import private_sum
from fl.protocol.port import EVALUATION
from fl.runfile import RunConfig
from fl.workflows import private_evaluation

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

RecordEvaluation = Callable[[int, str, int, int, Mapping[str, float], dict[str, str] | None], None]
ExclusionFilter = Callable[[Sequence[str]], Mapping[str, str]]


class Mode:
    """Updates are sent unmasked and without noise. The other modes override what differs."""

    evaluates_separately = True
    """Whether sites are asked to evaluate after a round; otherwise their metrics are sent with the next update."""

    evaluates_last_model = False
    """Whether the last model, which no update follows, is evaluated with a masked query."""

    def __init__(self, exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> None:
        self.exchange, self.config, self.credentials = exchange, config, credentials
        self.journal, self.terms = exchange.journal, private.terms_of(config)

    def collector(self, strategy: BlockAggregator) -> Collector:
        """Create the collector of each round's updates."""
        privacy = private.run_option(self.terms, self.journal.state)

        def options(number: int) -> Mapping[str, Any]:
            scheduled = site_options(self.config, self.journal.state, number)
            return {**scheduled, **strategy_options(strategy, self.journal, self.config, number)}

        return PlainCollector(self.exchange, strategy, options, privacy)

    def split(self, wanted: str) -> str:
        """Return the train/evaluation split method that sites use when this one is requested."""
        return data_checks.effective(wanted, is_private=bool(self.terms))

    def await_cohort(self, number: int, deadline_s: float, left_out: ExclusionFilter) -> None:
        """Wait until a round can open."""

    def left_out(self, number: int, sites: Sequence[str]) -> Mapping[str, str]:
        """Return the sites that skip a round, with the reasons."""
        return private.skipped_sites(self.terms, number, sites)

    def equal_time(self, before: Iterable[RoundState], sites: Collection[str]) -> dict[str, Any]:
        """Return the field of ``RoundOpened`` that scales each site's work so that all take the same time."""
        return {"work": cohort.equal_work(self.config.training, before, sites)}

    def charge(self, opened: events.RoundOpened) -> None:
        """Journal the privacy cost of an attempt before any site is asked."""

    def close(self, number: int, record: RecordEvaluation) -> dict[str, float] | None:
        """Record any evaluation that came with a round's updates; return metrics that replace those of training."""
        return None

    def header(self, number: int) -> dict[str, str]:
        """Return the fields of the model's header that a round changes."""
        return {}

    def check_model(self, evaluate_centre: object) -> None:
        """After the last round, journal any warnings about the model."""

    def budget_error(self) -> BudgetError | None:
        """Return the error to raise if a round has failed because the sites' privacy budget is spent."""
        return None


class SecureMode(Mode):
    """The server sees only the sum of the updates."""

    evaluates_separately, evaluates_last_model = False, True

    def collector(self, strategy: BlockAggregator) -> Collector:
        from fl.aggregation.secure import SecureCollector  # imports cryptography

        return SecureCollector(self.exchange, strategy, self.config, self.credentials)

    def await_cohort(self, number: int, deadline_s: float, left_out: ExclusionFilter) -> None:
        self.exchange.await_window_overlap(number, deadline_s, left_out)

    def equal_time(self, before: Iterable[RoundState], sites: Collection[str]) -> dict[str, Any]:
        return {"effort": cohort.equal_effort(before, sites)}


class PrivateMode(Mode):
    """Updates and metrics carry noise. The last model is not evaluated at the sites."""

    evaluates_separately, evaluates_last_model = False, False

    def charge(self, opened: events.RoundOpened) -> None:
        assert self.terms
        self.journal.append(private.charge_event(self.terms, self.journal.state, opened))

    def close(self, number: int, record: RecordEvaluation) -> dict[str, float] | None:
        """See ``Mode``; the noisy metrics are those of the model that the round began with."""
        assert self.terms
        state = self.journal.state
        entry, previous_round = state.round(number), state.round(number - 1)
        replies = [(entry.sum.num_examples, entry.sum.metrics)] if entry.sum else []
        replies += [(landed.num_examples, landed.metrics) for _, landed in sorted(entry.landed.items())]
        metrics = {
            name.removeprefix(EVALUATION): value
            for name, value in weighted_mean(replies).items()
            if not name.startswith(private_sum.SCORES)
        }
        if private.lacks_accuracy(state):
            metrics.pop("accuracy", None)
        undefined = {}
        if scores := private_evaluation.noised_scores(self.config, self.terms, state, number):
            metrics["auroc"], _ = scores.auroc()
            undefined = {"auroc": obstacle} if (obstacle := scores.obstacle()) else {}
        if metrics and number > 1 and "sites" not in previous_round.evaluated:
            sites = len(entry.sum.survivors) if entry.sum else len(replies)
            record(number - 1, "sites", sum(examples for examples, _ in replies), sites, metrics, undefined)
        return {"epsilon": private.epsilon_so_far(self.terms, state, number)}

    def header(self, number: int) -> dict[str, str]:
        state = self.journal.state
        assert self.terms
        assert state.initialised
        start = ancestry.parse(state.initialised.guarantee)
        rho = private.answers_so_far(self.terms, state, number) * self.terms.cost.each
        return ancestry.as_header(start and start.after(rho, self.terms.protects))

    def check_model(self, evaluate_centre: object) -> None:
        """See ``Mode``. Clipping and class weights bias predicted risks, which neither accuracy nor AUROC shows."""
        assert self.terms
        state, at_centre = self.journal.state, None
        if isinstance(evaluate_centre, private_evaluation.ScoresRisks):
            with checkpoint.open_model(self.journal) as model:
                at_centre = evaluate_centre.risk_scores(model.arrays())
        at_sites = private_evaluation.noised_scores(self.config, self.terms, state, state.committed_rounds)
        for warning in private_evaluation.warnings(self.config, at_sites, at_centre):
            self.exchange.warn(warning)

    def budget_error(self) -> BudgetError | None:
        done, rounds = self.journal.state.committed_rounds, self.config.run.rounds
        failed = self.journal.state.round(done + 1).failed.values() if 0 < done < rounds else ()
        reason = next((failure.reason for failure in failed if failure.code == private_sum.BUDGET_SPENT), None)
        if reason is None:
            return None
        return BudgetError(
            f"the privacy budget is spent after {done} of {rounds} rounds; the model of round {done} is final",
            hint=f"a site reports: {reason}",
        )


class PrivateSecureMode(PrivateMode, SecureMode):
    """The server sees only the sum of the noisy updates."""


def mode_for(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> Mode:
    """Return the mode that a run file selects."""
    if config.secagg:
        return (PrivateSecureMode if config.privacy else SecureMode)(exchange, config, credentials)
    return (PrivateMode if config.privacy else Mode)(exchange, config, None)
