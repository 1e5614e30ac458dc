"""Smooth the metric curves of a differentially private run, whose per-round values are too noisy to read."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from fl.report.charts import Series


def moving_average(series: Sequence[Series]) -> list[Series]:
    """Return the five-round trailing moving average of the ``sites`` series, if there is one."""
    return [Series("folding", "mean of five rounds", _means(curve.values)) for curve in series if curve.key == "sites"]


def _means(values: Sequence[float | None]) -> list[float | None]:
    windows = (
        [value for value in values[max(0, end - 4) : end + 1] if value is not None] for end in range(len(values))
    )
    return [statistics.fmean(window) if len(window) == 5 else None for window in windows]
