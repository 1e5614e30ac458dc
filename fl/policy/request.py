"""A request as the policy's checks see it. The pipeline decodes it once, into its subclass ``WorkerJob``."""

from __future__ import annotations

import dataclasses
import functools
from pathlib import Path
from typing import Protocol

from fl.analyses import Analysis
from fl.arrays import Arrays
from fl.policy.owner_policy import OwnerPolicy
from fl.privacy.ledger import Charge, Ledger
from fl.privacy.terms import Terms
from fl.protocol.operations import ANALYSIS, INTERVAL_QUERIES, Operation, RunQuery, computes, operation_of
from fl.protocol.port import Request
from fl.queries import Query, Vote, query_of
from fl.queries.base import KIND
from fl.tasks.base import Site, Task
from fl.tasks.interface.training import TrainingConfig

GENERAL_QUERIES = (
    "statistics",
    "moments",
    "refinement",
    "row-count",
    "pooled values",
    "pooled quantiles",
    "evaluation",
    *INTERVAL_QUERIES,
    "vote",
    "noised statistics",
    "noised evaluation",
)
"""The queries that any task has. Any other query of an analysis is part of its fit, including a custom private one."""


class AcceptedTerms(Protocol):
    """The part of ``fl.worker.privacy.PrivateSite`` that the checks use."""

    @property
    def terms(self) -> Terms: ...
    @property
    def ledger(self) -> Ledger: ...
    def query(self, operation: RunQuery) -> Query: ...
    def privacy_charge(self, request: Request, operation: Operation, arrays: Arrays | None) -> Charge: ...


class Counts(Protocol):
    """The rows and distinct people behind a result."""

    @property
    def rows(self) -> int: ...
    @property
    def people(self) -> int | None: ...


@dataclasses.dataclass(kw_only=True)
class DecodedRequest:
    """What the centre asks for, and the site that is asked."""

    request: Request
    operation: Operation
    arrays: Arrays | None
    """The global model, if the request came with one."""
    task: Task
    training: TrainingConfig
    site: Site
    secure: object
    """The site's keys for secure aggregation, or ``None``."""
    private: AcceptedTerms | None
    """Set if the request has terms of differential privacy."""
    directory: Path | None
    """Holds the owner's policy and the ledgers; a simulated site may have none."""
    policy: OwnerPolicy

    def __post_init__(self) -> None:
        """Apply a final test, and a fitted model's row rule, so that every check counts the rows of the result."""
        if self.operation.is_final_test:
            self.site = self.site._for_final_test()
        is_sum = isinstance(self.operation, RunQuery) and self.operation.query.get(KIND) == ANALYSIS
        if isinstance(self.task, Analysis) and self.arrays and not is_sum:
            self.site = self.task._with_row_rule(self.site, self.arrays)

    @property
    def is_masked(self) -> bool:
        """Whether the result leaves the site only as part of a secure sum."""
        return self.request.phase == "secagg"

    @functools.cached_property
    def query(self) -> Query:
        """The query of a ``RunQuery``, with the owner's settings applied."""
        assert isinstance(self.operation, RunQuery)
        if self.private:
            return self.private.query(self.operation)
        query = query_of(self.operation.query)
        if type(query) is Vote:
            # Never the bounds that the server sent.
            return Vote(model=query.model, threshold=query.threshold, is_test=query.is_test, bounds=self.policy.vote)
        return query

    @functools.cached_property
    def privacy_charge(self) -> Charge:
        """The privacy budget that this job spends; only defined under differential privacy."""
        assert self.private
        return self.private.privacy_charge(self.request, self.operation, self.arrays)

    @functools.cached_property
    def stored_answer(self) -> bytes | None:
        """The stored answer, if the same private request was already answered unmasked."""
        return self.private.ledger.stored_answer(self.privacy_charge) if self.private and not self.is_masked else None


def is_fit_request(request: Request, *, operation: Operation | None = None) -> bool:
    """Whether a request asks for a sum of a fit, given that the run's task is an analysis.

    Raises:
        ConfigError: If this release does not know the request's phase.
    """
    operation = operation or operation_of(request)
    return isinstance(operation, RunQuery) and computes(request) and operation.query.get(KIND) not in GENERAL_QUERIES
