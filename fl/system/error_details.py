"""Typed details for the handler of an error in the same process. The error keeps its class and code."""

from __future__ import annotations

import dataclasses
from typing import Literal, TypeVar

ErrorT = TypeVar("ErrorT", bound=BaseException)
DetailT = TypeVar("DetailT")
CellProblem = Literal["invalid", "ambiguous", "not_finite"]


@dataclasses.dataclass(frozen=True, slots=True)
class UnknownKey:
    """A table has no such key."""

    is_misspelt: bool


@dataclasses.dataclass(frozen=True, slots=True)
class BadCell:
    """A value in a table cannot be used."""

    column: str
    row: int | str
    problem: CellProblem = "invalid"


@dataclasses.dataclass(frozen=True, slots=True)
class RetryAfter:
    """The centre's rate limit was reached."""

    delay_s: int


class UnreadableImage:
    """The decoder failed, and nothing more specific is known."""


class OnnxRuntimeFailure:
    """onnxruntime cannot load or run a graph."""


def with_detail(err: ErrorT, detail: object) -> ErrorT:
    """Attach a detail to an error, and return the error."""
    vars(err)["_detail"] = detail
    return err


def detail_of(err: BaseException | None, kind: type[DetailT]) -> DetailT | None:
    """Return an error's detail, if it is of this kind."""
    detail = getattr(err, "_detail", None)
    return detail if isinstance(detail, kind) else None
