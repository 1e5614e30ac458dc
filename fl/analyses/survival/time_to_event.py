"""The options and the data check that all survival analyses share."""

from __future__ import annotations

import dataclasses

from fl.analyses.base import Analysis
from fl.analyses.rows import Rows, TableSource
from fl.data.tables import yes_no
from fl.errors import ConfigError, TaskError


@dataclasses.dataclass(frozen=True, kw_only=True)
class TimeToEvent(Analysis):
    """Base class of analyses of right-censored times."""

    time: str
    """The column with the time to the event or to censoring: a number from 0, in the same unit at all sites."""

    event: str
    """The column that says whether the event was observed, in any common spelling of yes and no, such as 1 and 0.

    Other codes need ``value_map``, such as ``{ status = { yes = ["dead"], no = ["alive"] } }``.
    """

    def __post_init__(self) -> None:
        if self.time == self.event:
            raise ConfigError(f"task.time and task.event are both {self.time}", hint="name two different columns")
        for key, name in (("time", self.time), ("event", self.event)):
            if name in self.columns:
                raise ConfigError(f"task.columns names {name}, which is task.{key}", hint="leave it out of the columns")
            if name in self.categories or name in self.dates or (key == "time" and name in self.yes_no):
                kind = "a duration as a number" if key == "time" else "yes or no; task.value_map recodes other values"
                raise ConfigError(f"task.{key} is {name}, which has another type", hint=f"task.{key} must hold {kind}")
        super().__post_init__()

    def source(self) -> TableSource:
        """See ``Analysis``."""
        return self.table_with()

    def table_with(self, *more: str) -> TableSource:
        """Return the reader of ``task.columns``, the time, the event and further columns."""
        if self.event in self.yes_no:
            return self.table(self.time, more=[*more, self.event])
        return self.table(self.time, more=more, yes_no=[self.event])

    def check_rows(self, rows: Rows) -> None:
        """Refuse negative times."""
        if (rows[self.time] < 0).any():
            raise TaskError(
                f"column {self.time} has a negative time",
                hint="correct it, or list it in task.missing_values if it is a code for an unknown time",
                public=True,
            )

    def _event_column(self) -> str | None:
        return self.event

    def describe_event(self, name: str) -> str:
        return yes_no.describe(name, self.value_map, self.missing_values)

    def _event_notes(self, *, has_censoring: bool = True) -> list[str]:
        notes = [self.describe_event(self.event)]
        if not has_censoring:
            notes.append(
                f"No row is censored. If that is unexpected, check the codes of {self.event} and task.value_map."
            )
        return notes
