"""Tries custom code at the deployed sites before round 1, so that its evaluation cannot fail only after hours.

A site trains for seconds, evaluates, and answers with one ``Finding``. The run ends only for what would end or spoil
it after a whole round. A training that has failed within seconds does so in round 1 too, whose error has the file and
the line, so the run continues to that. No site has to answer.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence

from fl import seeding
from fl.aggregation.exchange import Exchange
from fl.aggregation.overrides import site_options
from fl.aggregation.variables import Broadcast
from fl.aggregation.waiting.reply_window import ReplyWindow
from fl.causes import Cause
from fl.errors import RunError
from fl.journal import events
from fl.journal.checkpoint import BlockAggregator
from fl.metrics import PERSONALISED
from fl.protocol.activity import ReportsActivity
from fl.protocol.operations import Train, Trial
from fl.protocol.port import OutlivesEngine
from fl.protocol.trial import Finding, finding_in
from fl.runfile import RunConfig, SecAggSection
from fl.system.text import counted
from fl.workflows import progress_checks

log = logging.getLogger(__name__)

MAX_WAIT_S = 900.0
"""For all replies together."""
LINGER_S = 30.0
"""For the other sites, once one has passed."""

_TURN_OFF = "run.trial = false turns the trial off"
_NO_EVALUATION = (Finding.TRAINING_FAILED, Finding.REFUSED, Finding.NO_EXAMPLES)
"""These sites would not evaluate round 1 either."""
_EVALUATES = (Finding.PASSED, Finding.UNSEEN_MASKED_METRIC)
_WARNINGS = {
    Finding.TRAINING_FAILED: "the training failed",
    Finding.EVALUATION_FAILED: "the evaluation failed",
    Finding.LACKS_LISTED_METRIC: "the evaluation lacked what evaluation.metrics needs",
}


def is_pending(exchange: Exchange, config: RunConfig) -> bool:
    """Return whether a run has a trial before it."""
    state = exchange.journal.state
    if config.run.trial is False or config.privacy or ":" not in config.task["name"]:
        return False
    if state.has_passed_trial or state.committed_rounds or any(entry.opened for entry in state.rounds.values()):
        return False
    return isinstance(exchange.sites, OutlivesEngine) and not exchange.is_simulated


def run(exchange: Exchange, config: RunConfig, strategy: BlockAggregator, *, sites_evaluate: bool) -> None:
    """Try the code at the sites that could begin round 1 now, and journal their findings.

    Raises:
        RunError: If the run could not evaluate what its file asks for.
        TooFewSitesError: If round 1 could not open either.
    """
    ready = exchange.await_sites("round 1", ahead_s=config.round.open_for_s or 0.0)
    sites = sorted(set(ready).difference(exchange.closed()))
    broadcast = Broadcast(exchange.journal, strategy, config.secagg or None)
    overrides = site_options(config, exchange.journal.state, 1) | dict(strategy.site_options())
    operation = Trial(
        training=broadcast.describe(Train(overrides=overrides)).options(),
        evaluates=sites_evaluate,
        best_by=_best_by(config),
        masked_metrics=_masked_metrics(config),
    )
    log.info("trying the code at %s before round 1", counted(len(sites), "site"))
    findings = _ask(exchange, config, operation, broadcast, sites)
    error = _error(config, operation, findings, is_complete=len(findings) == len(sites))
    stored = {site: finding.value for site, finding in sorted(findings.items())}
    exchange.journal.append(events.TrialEnded(findings=stored, is_passed=error is None))
    if error:
        raise error
    for warning in _warnings(operation, findings):
        exchange.warn(warning)


def _best_by(config: RunConfig) -> str | None:
    evaluation = config.evaluation
    if evaluation.centre_every or not (evaluation.best_by or evaluation.patience):  # the centre may have the metric
        return None
    return evaluation.best_by or ""


def _masked_metrics(config: RunConfig) -> tuple[str, ...]:
    """Return the names in ``secagg.metrics`` that only the code can provide."""
    if not config.secagg or config.evaluation.centre_every:
        return ()
    known = {*SecAggSection().metrics, *(config.evaluation.metrics or ())}
    names = (name.removeprefix(PERSONALISED) for name in config.secagg.metrics)
    return tuple(name for name in names if name not in known)


def _ask(
    exchange: Exchange, config: RunConfig, operation: Trial, broadcast: Broadcast, sites: Sequence[str]
) -> dict[str, Finding]:
    """Return the findings that arrive in time. Round 1 deals with a site that refuses the request."""
    if not sites:
        return {}
    request = operation.request(round=0, attempt=1, seed=seeding.derive(config.run.seed, "trial"))
    with broadcast.open() as model:
        exchange.sites.ask(sites, request, model)
    table = config.round
    window = ReplyWindow(exchange, table.deadline_min_s if table.deadline_s == "auto" else table.deadline_s)
    window.end_after(MAX_WAIT_S)
    findings = {}
    for reply, _ in exchange.replies(request, sites, window):
        if reply.failure is None:
            findings[reply.site] = finding_in(reply.report)
        if findings.get(reply.site) in _EVALUATES:
            window.end_after(LINGER_S if table.linger_s is None else min(LINGER_S, table.linger_s))
    if isinstance(exchange.sites, ReportsActivity):  # so that they are free for round 1
        exchange.sites.withdraw(set(sites).difference(findings))
    return findings


def _error(
    config: RunConfig, operation: Trial, findings: Mapping[str, Finding], *, is_complete: bool
) -> RunError | None:
    """Return the error that ends the run. One site that has a metric, or can evaluate, is enough, as in a round."""
    found = set(findings.values())
    if found.intersection(_EVALUATES):
        return None

    def error(finding: Finding, problem: str, hint: str, key: str | None = None) -> RunError:
        return RunError(
            f"in the trial before round 1, {problem} at {_sites_with(finding, findings)}",
            hint=f"{hint}; the sites' logs have the details, and {_TURN_OFF}",
            code="trial_failed",
            cause=Cause.LACKS_METRIC if key else None,
            key=key,
        )

    if Finding.LACKS_MASKED_METRIC in found:
        problem = f"the code did not report every name in secagg.metrics ({', '.join(operation.masked_metrics)})"
        return error(Finding.LACKS_MASKED_METRIC, problem, "correct the name, or remove it", "secagg.metrics")
    metric = operation.best_by or "loss"
    if Finding.BEST_BY_IS_SITE_MEAN in found:
        problem = f"{metric}, which chooses the best round, was not a mean over examples"
        hint = f"set evaluation.best_by to {metric}_site_mean, or list a pooled metric in evaluation.metrics"
        return error(Finding.BEST_BY_IS_SITE_MEAN, problem, hint, "evaluation.best_by")
    if Finding.LACKS_BEST_BY in found:
        problem = f"the evaluation had no metric {metric} to choose the best round"
        hint = "correct evaluation.best_by, or have the code report it"
        return error(Finding.LACKS_BEST_BY, problem, hint, "evaluation.best_by")
    if Finding.LACKS_LISTED_METRIC in found:
        listed = ", ".join(config.evaluation.metrics or ())
        problem = f"the evaluation did not return what evaluation.metrics ({listed}) needs"
        hint = "correct the name, or return its labels and outputs, or its two sums"
        return error(Finding.LACKS_LISTED_METRIC, problem, hint, "evaluation.metrics")
    if not is_complete:  # another site's data may work
        return None
    if found.difference(_NO_EVALUATION) == {Finding.EVALUATION_FAILED}:
        hint = "fl run check RUN.toml --data DIR shows the error on your own data"
        return error(Finding.EVALUATION_FAILED, "the evaluation failed", hint)
    if found == {Finding.NO_EXAMPLES} and (key := progress_checks.needing_metrics(config)):
        problem = f"{key} needs an evaluation, but there was no example that the policy allows a report on"
        return error(Finding.NO_EXAMPLES, problem, "evaluate more examples, or leave the key out", key)
    return None


def _warnings(operation: Trial, findings: Mapping[str, Finding]) -> Iterator[str]:
    found = set(findings.values())
    for finding, problem in _WARNINGS.items():
        if finding in found:
            yield f"in the trial before round 1, {problem} at {_sites_with(finding, findings)}; see the log there"
    if Finding.UNSEEN_MASKED_METRIC in found and Finding.PASSED not in found:
        yield (
            f"the trial before round 1 did not see every name in secagg.metrics ({', '.join(operation.masked_metrics)})"
            "; check them now, unless the training reports one only at its end"
        )


def _sites_with(finding: Finding, findings: Mapping[str, Finding]) -> str:
    sites = sorted(site for site in findings if findings[site] is finding)
    shown = ", ".join(sites[:3])
    return f"{shown} and {counted(len(sites) - 3, 'other site')}" if len(sites) > 3 else shown
