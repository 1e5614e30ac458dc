"""What a site may say about a trial of custom code: one finding of a fixed list. See ``fl.workflows.trial``."""

from __future__ import annotations

import enum
from collections.abc import Mapping

from fl.protocol.port import Reply, Request

NAME = "trial"
"""The key of the operation in a request, that of the finding in a reply, and the request's name in the egress log."""

TRAINING_S = 10.0
EVALUATION_S = 300.0
"""After these times a site stops a trial's training and its evaluation. The code's start does not count."""


class Finding(enum.StrEnum):
    """The result of a trial at one site. The names are stored, and never change."""

    PASSED = enum.auto()

    SKIPPED = enum.auto()
    """The site hides its records, or has no disposable process."""
    REFUSED = enum.auto()
    """The owner's policy refuses the work."""
    STOPPED = enum.auto()
    """The process has crashed, exceeded a limit of the site, or written anything but a finding."""
    UNFINISHED = enum.auto()
    """The evaluation took too long, or needs a complete training."""

    TRAINING_FAILED = enum.auto()
    """That includes a failure to load the code or the data."""
    EVALUATION_FAILED = enum.auto()
    NO_EXAMPLES = enum.auto()
    """The code evaluates nothing, or fewer examples than the policy requires."""

    LACKS_LISTED_METRIC = enum.auto()
    """The evaluation does not give what a metric in ``evaluation.metrics`` needs."""
    LACKS_BEST_BY = enum.auto()
    BEST_BY_IS_SITE_MEAN = enum.auto()
    """The metric of ``evaluation.best_by`` exists only as a mean over sites."""
    LACKS_MASKED_METRIC = enum.auto()
    """Neither the training nor the evaluation has reported a name in ``secagg.metrics``."""
    UNSEEN_MASKED_METRIC = enum.auto()
    """The same after a training that was stopped, and might have reported it later."""


def finding_in(report: object) -> Finding:
    """Return the finding in a reply's unvalidated report.

    Example:
        >>> finding_in({"trial": "passed"}).value, finding_in({"trial": "Kari, 72"}).value
        ('passed', 'stopped')
    """
    stated = report.get(NAME) if isinstance(report, Mapping) else None
    return Finding(stated) if isinstance(stated, str) and stated in tuple(Finding) else Finding.STOPPED


def finding_of(reply: Reply) -> Finding:
    """Reduce a task's reply to its finding. A task fails only before the trial has begun."""
    if reply.failure is None:
        return finding_in(reply.report)
    return Finding.REFUSED if reply.failure.code == "refused" else Finding.TRAINING_FAILED


def reply_with(finding: Finding, site: str, request: Request) -> Reply:
    """Return the reply that has nothing but a finding."""
    return Reply(site=site, request=request, report={NAME: finding.value})
