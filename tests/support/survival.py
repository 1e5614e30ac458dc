"""Generated survival data."""

import numpy as np

SIZES = (150, 40, 210)


def patients(seed=1, sizes=SIZES, *, decimals=0):
    """Return columns in which each site has its own baseline hazard. Rounding the times gives ties and zeros."""
    rng, rows = np.random.default_rng(seed), sum(sizes)
    site = np.repeat(np.arange(len(sizes)), sizes)
    age, smoker, stage = rng.normal(60 + 3 * site, 10), rng.integers(0, 2, rows), rng.integers(0, 3, rows)
    death = rng.exponential(30 / np.exp(0.04 * (age - 60) + 0.5 * smoker + 0.3 * stage + 0.4 * (site % 3)))
    end = rng.uniform(0, 60, rows)
    time = np.minimum(death, end).round(decimals)
    return {"time": time, "died": 1.0 * (death <= end), "age": age, "smoker": smoker, "stage": stage, "site": site}


def column(table, key, **where):
    """Return one column of the rows of a result's table that have these values; NaN for an empty cell."""
    return np.array([row[key] for row in table if where.items() <= row.items()], np.float64)
