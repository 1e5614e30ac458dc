"""Builds the ``Release`` of a reply, which the site's egress log records."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from fl.analyses import Analysis
from fl.config.names import printable
from fl.data.holdout import holdout_of
from fl.errors import ConfigError
from fl.policy import analysis_checks
from fl.policy.request_checks import Rule
from fl.privacy.ledger import Charge, Ledger
from fl.protocol import operations, trial
from fl.protocol.port import Reply, Request
from fl.protocol.private_sum import BUDGET_SPENT
from fl.protocol.release import Protection, Release
from fl.queries.base import KIND, QUERIES
from fl.worker.job import Result, WorkerJob

NAMES: Mapping[type[operations.Operation], str] = {
    operations.Initialise: "initialise",
    operations.FetchBase: "fetch base model",
    operations.DescribeModel: "describe initial model",
    operations.CompareModels: "compare initial models",
    operations.SendIdentical: "send identical tensors",
    operations.AverageModels: "average initial models",
    operations.CompareCalls: "compare pooled calls",
    operations.SendCall: "send identical call",
    operations.Ping: "ping",
    operations.CheckData: "data check",
    operations.CountClasses: "count classes",
    operations.Evaluate: "evaluate",
    operations.EvaluatePersonalised: "evaluate personalised model",
    operations.Personalise: "personalise",
    operations.TrainBaseline: "train local baseline",
    operations.CompareBaseline: "compare with local baseline",
    operations.Trial: trial.NAME,
    operations.Train: "train",
    operations.RunQuery: "query",
}


def purpose(request: Request, *, operation: operations.Operation | None = None) -> str:
    """Return the name of a request's operation. It is one of a fixed set, whatever the centre sends."""
    try:
        operation = operation or operations.operation_of(request)
        kind = operation.query.get(KIND) if isinstance(operation, operations.RunQuery) else None
    except (ConfigError, AttributeError, TypeError, ValueError):
        return "invalid request"
    if isinstance(operation, operations.CountClasses) and operation.only_weight:
        return "count examples"
    name = NAMES[type(operation)]
    return f"{name} {kind}" if any(kind == known for known, _ in QUERIES) else name


def of_request(request: Request, *, operation: operations.Operation | None = None) -> Release:
    """Describe a reply that contains no statistic of the records."""
    if operations.computes(request):
        return Release(request=purpose(request, operation=operation))
    return Release(request=f"secure aggregation: {printable(str(request.stage), 20)}")


def of_job(job: WorkerJob) -> Release:
    """As ``of_request``, but name the kind of an analysis."""
    if isinstance(job.task, Analysis) and analysis_checks.is_fit(job):
        return Release(request=f"analysis {analysis_checks.kinds_of(job.task)[-1]}")
    return of_request(job.request, operation=job.operation)


def of_result(job: WorkerJob, rule: Rule, exact: Result) -> Release:
    """Describe a result that is about to be charged and sent."""
    protection: Protection
    if isinstance(job.operation, operations.CheckData):
        protection, rows = "plain" if "rows" in exact.report else "none", exact.report.get("rows")
    elif isinstance(job.operation, operations.Personalise) and exact.rows:  # the fine-tuned model stays at the site
        protection, rows = "none", exact.rows
    elif not rule.releases or (job.is_masked and isinstance(job.operation, operations.Comparison)):
        return job.release  # a masked comparison shows only what is equal
    elif isinstance(job.operation, operations.Initialise | operations.FetchBase | operations.AverageModels):
        protection, rows = "masked" if job.is_masked else "plain", exact.rows or None
    elif job.private:
        protection, rows = "masked+noised" if job.is_masked else "noised", exact.rows or None
    elif analysis_checks.is_fit(job) and _reveals_site(job):
        protection, rows = "plain", exact.rows
    else:
        protection, rows = "masked" if job.is_masked else "plain" if exact.rows else "none", exact.rows
    if not exact.is_counted:
        rows = None
    columns, refusal = job.task.used_columns() or (), exact.withheld if protection == "none" else ""
    if (marker := holdout_of(job.site.split).column) and marker not in columns:
        columns = (*columns, marker)
    return dataclasses.replace(job.release, protection=protection, columns=columns, rows=rows, refusal=refusal)


def _reveals_site(job: WorkerJob) -> bool:
    return isinstance(job.task, Analysis) and any(part._reveals_site() for part in job.task._parts().values())


def of_stored_answer(job: WorkerJob) -> Release:
    """Describe a private answer that is sent again, which reads no rows and costs nothing."""
    assert job.private
    return dataclasses.replace(
        job.release,
        protection="noised",
        columns=job.task.used_columns() or (),
        epsilon=0.0,
        epsilon_total=job.private.ledger.epsilon_spent(),
    )


def charge(release: Release, ledger: Ledger, cost: Charge, answer: bytes | None = None) -> tuple[Release, bytes | None]:
    """Call ``Ledger.charge``; return the release with the ε that it spent, and the bytes to send."""
    before = ledger.epsilon_spent()
    stored = ledger.charge(cost, answer)
    after = ledger.epsilon_spent()
    return dataclasses.replace(release, epsilon=max(0.0, after - before), epsilon_total=after), stored


def attach(reply: Reply, release: Release) -> Reply:
    """Return the reply with its release. A refused or failed reply discloses nothing, but keeps what it was charged."""
    refusal = reply.release.refusal if reply.release else ""
    if reply.failure and reply.failure.code in ("refused", BUDGET_SPENT):
        refusal = reply.failure.reason
    if refusal or reply.failure:
        exposure = reply.release.exposure if reply.release else None
        release = dataclasses.replace(release, protection="none", rows=None, refusal=refusal, exposure=exposure)
    return dataclasses.replace(reply, release=release)
