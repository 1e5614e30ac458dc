"""Helpers shared by the views: keyset pagination, and filtering by the projects that a user can see."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from datetime import UTC, datetime
from typing import Any, Generic, TypeVar

from sqlalchemy import Select, false, select
from sqlalchemy.orm import Session

from fl.errors import FLError, InputError
from server.scheduler.states import DELETED
from server.store.tables import DeletedModel, Run

T = TypeVar("T")
Query = TypeVar("Query", bound="Select[*tuple[Any, ...]]")

Visible = Collection[str] | None
"""Projects whose runs may be seen; ``None`` for all."""

MAX_PAGE_SIZE = 1000
"""Maximum page size."""


class NotFoundError(FLError):
    """The resource does not exist, or the user may not see it."""

    exit_status = 2


class DeletedError(NotFoundError):
    """The run or model was deleted. The message says when and by whom."""

    def __init__(self, subject: str, deleted_s: float, deleted_by: str, *, hint: str) -> None:
        when = datetime.fromtimestamp(deleted_s, UTC).strftime("%Y-%m-%d at %H:%M UTC")
        super().__init__(f"{subject} was deleted on {when} by {deleted_by}", hint=hint)


@dataclasses.dataclass(frozen=True, slots=True)
class Page(Generic[T]):
    """One page of a list."""

    items: tuple[T, ...]
    next: str | None
    """Pass as ``after`` to get the next page; ``None`` on the last page."""


def check_limit(limit: int) -> int:
    """Validate and return a page size.

    Raises:
        InputError: If it is below 1 or above ``MAX_PAGE_SIZE``.
    """
    if not 1 <= limit <= MAX_PAGE_SIZE:
        raise InputError(
            f"limit is {limit}, must be 1 to {MAX_PAGE_SIZE}", hint=f"limit={min(max(limit, 1), MAX_PAGE_SIZE)}"
        )
    return limit


def number_of(after: str, *, what: str = "after") -> int | None:
    """Parse a numeric cursor; ``None`` for the first page.

    Raises:
        InputError: If it is not a number.
    """
    if not after:
        return None
    if not after.isascii() or not after.isdigit() or len(after) > 18:
        raise InputError(
            f"{what} is {after[:40]!r}, which is not a valid cursor", hint=f"omit {what} to get the first page"
        )
    return min(int(after), 2**31 - 1)  # PostgreSQL refuses to compare an INTEGER column with a larger parameter


def restrict(query: Query, visible: Visible) -> Query:
    """Restrict a query over runs to those of the visible projects that have not been deleted."""
    return restrict_projects(query.where(Run.state != DELETED), visible)


def restrict_projects(query: Query, visible: Visible) -> Query:
    """Like ``restrict``, but include deleted runs. For queries over models and aliases, which outlast their runs."""
    if visible is None:
        return query
    return query.where(Run.project.in_(sorted(visible))) if visible else query.where(false())


def find_run(session: Session, name: str, visible: Visible, *, with_deleted: bool = False) -> Run:
    """Return a run by name, number, or the Flower run id of its current or last attempt.

    Raises:
        NotFoundError: If the run does not exist or is not visible; the two cases are indistinguishable.
        DeletedError: If it is visible but was deleted, unless ``with_deleted`` is set.
    """
    row = session.scalar(select(Run).where(Run.name == name))
    if row is None and name.isascii() and name.isdigit() and len(name) < 10:
        row = session.get(Run, int(name))
    if row is None and name.isascii() and name.isdigit():  # a Flower run id, which goes up to 2**64
        row = session.scalar(select(Run).where(Run.flower_run == name).limit(1))
    if row is None or (visible is not None and row.project not in visible):
        raise NotFoundError(f"no run {name[:128]}", hint="fl run list")
    if not with_deleted:
        check_not_deleted(row)
    return row


def check_not_deleted(run: Run) -> None:
    """Raise ``DeletedError`` if the run was deleted."""
    if run.state == DELETED:
        hint = f"fl model list --run {run.name}"
        raise DeletedError(f"run {run.name}", run.changed_s, run.deleted_by, hint=hint)


def check_model_not_deleted(session: Session, number: int | None, visible: Visible) -> None:
    """Raise ``DeletedError`` if a model of a visible project had this number."""
    query = select(DeletedModel).join(Run, Run.number == DeletedModel.run).where(DeletedModel.number == number)
    if number is not None and (row := session.scalar(restrict_projects(query, visible))):
        raise DeletedError(f"model {number}", row.deleted_s, row.deleted_by, hint="fl model list")
