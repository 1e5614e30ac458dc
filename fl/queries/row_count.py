"""The row count with which a pipeline detects new data."""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar

import numpy as np

from fl.arrays import I64, Arrays
from fl.errors import TaskError
from fl.queries import suppression
from fl.queries.base import HEAD, Query
from fl.queries.limbs import COUNT_DIGITS, digits_of, number_of
from fl.secagg.ledger import ROW_COUNT
from fl.tasks.base import Site, Task
from fl.tasks.interface.training import TrainingConfig

ROUNDING = 10
"""Sites round down to a multiple of this, so that successive counts do not date each record. It is not a formal
privacy guarantee."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class RowCount(Query):
    """A site's number of rows, rounded down. The exact number does not leave the site."""

    kind: ClassVar[str] = "row-count"
    tells_rows: ClassVar[bool] = False
    is_short: ClassVar[bool] = True

    @property
    def size(self) -> int:
        """See ``Query``."""
        return HEAD + COUNT_DIGITS

    @property
    def subjects(self) -> tuple[str, ...]:
        """See ``Query``."""
        return (ROW_COUNT,)

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        survey = task.survey(site)
        if survey.unreadable:
            raise TaskError("; ".join(survey.unreadable), public=True)
        suppression.check_size(survey, site.access.min_cell)
        rounded = digits_of(survey.rows - survey.rows % ROUNDING, COUNT_DIGITS)
        return np.array([*self.head(survey.rows, survey.people), *rounded], np.int64)

    def is_plausible(self, sum_P: I64, sites: int) -> bool:
        """Return whether the sum is a multiple of ``ROUNDING`` and not negative."""
        rows = number_of(sum_P[HEAD:])
        return rows >= 0 and rows % ROUNDING == 0

    def read(self, sum_P: I64) -> dict[str, Any]:
        """See ``Query``."""
        return {"rows": number_of(sum_P[HEAD:])}
