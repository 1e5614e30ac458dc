"""Curves of a private run: what sites say in one round has so much noise that only several together can be read."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from fl.report.charts import Series


def evened(series: Sequence[Series]) -> list[Series]:
    """For the sites' line, if there is one: the mean of each value and the four before it."""
    return [Series("folding", "mean of five rounds", _means(it.values)) for it in series if it.key == "sites"]


def _means(values: Sequence[float | None]) -> list[float | None]:
    windows = ([it for it in values[max(0, end - 4) : end + 1] if it is not None] for end in range(len(values)))
    return [statistics.fmean(window) if len(window) == 5 else None for window in windows]
