"""What an analysis exchanges with its runner: it yields a ``Step`` and receives the ``Total`` of all sites."""

from __future__ import annotations

import dataclasses
from collections.abc import Generator, Mapping
from typing import Any, TypeAlias, TypeVar

import numpy.typing as npt

from fl.arrays import Arrays

T = TypeVar("T")


@dataclasses.dataclass(frozen=True, slots=True)
class Step:
    """One sum that the centre asks of all sites.

    Attributes:
        name: Which of the analysis's sums it is.
        arguments: Plain data with finite numbers, such as the current coefficients. Sites must validate it.
        arrays: Finite float32 tensors, for arguments of more than a few kilobytes.
    """

    name: str
    arguments: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    arrays: Arrays | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Total:
    """The sum of all sites' answers to a step. Every total of a fit covers the same rows at the same sites.

    Attributes:
        values: Each field of ``Analysis.fields`` by name, also available as ``total[name]``.
        rows: The number of rows used.
        dropped: The number of rows that were left out because of missing values.
        sites: The number of sites.
        has_overflow: Whether a site's numbers were not finite or out of range; there are no values then.
    """

    values: Mapping[str, npt.NDArray[Any]]
    rows: int
    dropped: int
    sites: int
    has_overflow: bool = False

    def __getitem__(self, name: str) -> npt.NDArray[Any]:
        """Return a field's total.

        Raises:
            OverflowError: If a site's numbers did not fit, which fails the run unless the analysis handles it.
        """
        if self.has_overflow:
            raise OverflowError(name)
        return self.values[name]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FitOptions:
    """The run's settings for every analysis; see ``[analysis]``."""

    confidence: float = 0.95
    min_cell: int = 5
    seed: int = 1
    _sites: tuple[str, ...] = ()
    """The sites that may take part."""
    _is_in_study: bool = False
    """Whether other analyses of the same rows are published with this one."""
    _checks_dependence: bool = True
    """Whether the data can select robust standard errors; see ``fl.analyses.dependence``."""


Fit: TypeAlias = Generator[Step, Total, T]
"""A generator that yields steps, receives their totals, and returns a result."""
