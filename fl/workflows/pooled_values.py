"""Computes the values of a script's calls of ``pooled`` before round 1, as the override ``pooled`` of ``[task]``.

A call may depend on an earlier one's values, so the calls are found one at a time. A data check runs each site's script
up to its first call without values, and ``pooled_agreement`` gets that call. One or two sums give its values, with
which the next data check continues the script. This ends when the scripts reach their loops.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from fl.aggregation.aggregator import Sum
from fl.aggregation.exchange import Exchange
from fl.aggregation.transport import list_reasons
from fl.causes import Cause
from fl.config import share_or_count
from fl.errors import RunError, TooFewSitesError
from fl.journal import events
from fl.projects.script import POOLED
from fl.queries import pooled_estimates
from fl.queries.grouped_rows import Tails
from fl.queries.pooled_estimates import Estimator
from fl.queries.pooled_values import PooledQuantiles, PooledValues
from fl.queries.statistics import Description
from fl.runfile import RunConfig
from fl.system.text import counted, join_names
from fl.tasks.script.pooled_calls import Call
from fl.workflows.analytics import Analytics, Participation
from fl.workflows.pooled_agreement import Agreement
from fl.workflows.workflow import Result, Runner, Step, Workflow

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

log = logging.getLogger(__name__)

MAX_CALLS = 50

_PURPOSE = "computing the pooled values"
_HINT = "the journal records each site's error; fl run check RUN.toml --data DIR tries the script on a site's data"


def compute(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> events.Measured | None:
    """Compute and journal the values of all calls; ``None`` if the script makes none.

    Raises:
        RunError: If the run has ``[privacy]``, the sites' calls differ, or the data allows no value of a statistic.
        TooFewSitesError: If fewer than the quorum answer in ``round.attempts`` attempts.
    """
    if config.privacy:
        raise RunError(
            "the script calls pooled, which [privacy] cannot cover, because a script's arrays have no bound",
            hint="pass fixed statistics in task.arguments",
            key="privacy",
        )
    analytics = Analytics(exchange, config, credentials, linger_s=config.round.linger_s)
    agreement = Agreement(analytics.aggregator)

    def cohort() -> Sequence[str]:
        return sorted(exchange.await_sites(_PURPOSE, ahead_s=config.round.open_for_s or 0.0))

    def attempt(sites: Sequence[str]) -> _Attempt:
        num_available = len(set(sites) - exchange.closed().keys())
        analytics.aggregator.quorum = min(num_available, share_or_count(config.round.quorum, num_available))
        found = _Attempt(analytics, exchange, config)
        found.run(sites, agreement)
        return found

    found = analytics.runner.retry(_PURPOSE, cohort, attempt, hint=_HINT)
    if not found.entries:
        return None
    for warning in found.warnings():
        exchange.warn(warning)
    rows = max(entry["rows"] for entry in found.entries.values())
    log.info("computed %s at %s", counted(len(found.entries), "pooled call"), counted(len(found.answers.sites), "site"))
    return analytics.write(PooledValues.kind, {"rows": rows, "agreed": {POOLED: found.entries}}, found.answers)


class _Attempt:
    """One attempt at all calls. The sums of an earlier one are replayed.

    Attributes:
        entries: By name; see ``fl.queries.pooled_estimates``.
        answers: The sites of the last sum, and why the others are not in it.
    """

    def __init__(self, analytics: Analytics, exchange: Exchange, config: RunConfig) -> None:
        self.entries: dict[str, dict[str, Any]] = {}
        self.answers = Participation()
        self._analytics = analytics
        self._exchange = exchange
        self._config = config
        self._estimators: dict[str, Estimator] = {}

    def run(self, sites: Sequence[str], agreement: Agreement) -> None:
        """Compute the values of each call, at the sites that have answered the one before."""
        while True:
            self._exchange.amend({POOLED: dict(self.entries)} if self.entries else {})
            answers = Participation(without=dict(self.answers.without))
            self._analytics.find_ready(answers, "refused", sites)
            self._analytics.aggregator.check_quorum(answers.ready, answers.without)
            agreed = agreement.next_call(answers)
            if agreed is None:
                return
            call, labels = agreed
            if call.name in self.entries or len(self.entries) == MAX_CALLS:
                hint = "pass a table with all columns to one call"
                raise RunError(f"the script calls pooled more than {MAX_CALLS} times", hint=hint)
            self._compute(call, labels, answers)
            self.answers = answers
            sites = answers.sites

    def _compute(self, call: Call, labels: Mapping[str, Any], answers: Participation) -> None:
        runner = Runner(self._analytics.aggregator, f"pooled-{len(self.entries) + 1}")
        result = runner.run(_Passes(call, self._config.round.attempts), sorted(answers.ready), answers.without)
        answers.sites = result.basis.survivors
        answers.without = result.basis.excluded
        if absent := sorted(set(answers.sites) - answers.ready.keys()):  # the sum is that of an earlier attempt
            problem = f"{join_names(absent, 3)} answered an earlier attempt, but not this one"
            raise TooFewSitesError(problem + list_reasons(answers.without), cause=Cause.UNAVAILABLE)
        min_cells = list(answers.min_cells().values())
        estimator = Estimator(
            call=call, arrays=result.value["arrays"], tails=result.value["tails"], min_cells=min_cells
        )
        self._estimators[call.name] = estimator
        entry = estimator.entry(PooledValues.examples(result.basis.vector_P)[0])
        self.entries[call.name] = entry | {"labels": labels}
        self._check_values(call.name, entry)

    def _check_values(self, name: str, entry: Mapping[str, Any]) -> None:
        """Refuse a statistic that no column has, because the script would continue with nothing but NaN."""
        for value in entry["values"]:
            if np.isnan(pooled_estimates.by_column(entry, value)).all(axis=0).any():
                hint = "ask for a quantile nearer to the median, or add data" if value == "quantiles" else "add data"
                raise RunError(f'pooled("{name}") has no {value}, because {self._cause(name, value)}', hint=hint)

    def _cause(self, name: str, value: str) -> str:
        people = counted(self._estimators[name].min_people, "person", "people")
        cause = f"fewer than {people} have a value"
        if value in ("median", "quantiles"):
            cause = f"fewer than {people} are certain to lie beyond it"
        return f"{cause}, or fewer than three sites have any" if self._config.secagg else cause

    def warnings(self) -> Iterator[str]:
        """Yield the warnings about omitted sites, columns without a value, and classes that are not listed."""
        if without := self.answers.without:
            yield f"the pooled values apply to all sites, but omit some{list_reasons(without)}"
        for name, entry in self.entries.items():
            for value in (value for value in entry["values"] if value != "std"):
                indices = np.flatnonzero(np.isnan(pooled_estimates.by_column(entry, value)).any(axis=1))
                if columns := [pooled_estimates.column_name(entry, value, index) for index in indices.tolist()]:
                    where = f"{counted(len(columns), 'column')} ({join_names(columns, 5)})"
                    yield f'pooled("{name}") gives NaN as the {value} of {where}, because {self._cause(name, value)}'
            counts = self._estimators[name].arrays.get("counts")
            if counts and any(facts.get("other") for facts in counts.counts):
                yield f'pooled("{name}") has not counted some values, because they are not among its classes'


@dataclasses.dataclass(frozen=True)
class _State:
    """The next query, the first pass with its decoded arrays, and the failures of the second pass."""

    pending: PooledValues | PooledQuantiles | None
    first: Sum | None = None
    arrays: Mapping[str, Description] = dataclasses.field(default_factory=dict)
    tails: Mapping[str, Tails] = dataclasses.field(default_factory=dict)
    failures: int = 0


@dataclasses.dataclass(frozen=True)
class _Passes(Workflow[_State]):
    """One call's sums. Both are repeated if a site drops out, or its data changes, between them."""

    call: Call
    attempts: int

    def start(self) -> _State:
        return _State(PooledValues(call=self.call))

    def next(self, state: _State) -> Step | Result:
        if state.pending:
            return Step(state.pending)
        assert state.first
        return Result({"arrays": state.arrays, "tails": state.tails}, state.first)

    def absorb(self, state: _State, total: Sum) -> _State:
        query = state.pending
        if isinstance(query, PooledValues):
            arrays = query.decode(total.vector_P, total.absent)
            windows = pooled_estimates.windows_of(self.call, arrays)
            second = PooledQuantiles(call=self.call, windows=windows) if windows else None
            return _State(second, total, arrays, failures=state.failures)
        assert query
        assert state.first
        if total.survivors == state.first.survivors and query.matches(state.arrays, total.vector_P):
            return _State(None, state.first, state.arrays, query.refine(state.arrays, total.vector_P))
        if state.failures + 1 >= self.attempts:
            raise RunError(
                f'the sites or their data changed between the two passes of pooled("{self.call.name}")',
                hint="pass the same rows at each start of the script, and resume the run",
            )
        return _State(PooledValues(call=self.call), failures=state.failures + 1)
