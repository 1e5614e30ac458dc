"""Generated tables for ``glm``, and a short way to fit them."""

import numpy as np

from fl.analyses.glm import GLM
from tests.support.analyses import divide, fit

FAMILIES = ("binomial", "gaussian", "poisson")


def generate(family, rows=240, seed=0):
    """Return columns with a number ``age``, a 0/1 column, a category ``ward``, an exposure, an offset and ``y``."""
    random = np.random.default_rng(seed)
    values = {
        "age": random.normal(60, 10, rows),
        "smoker": random.integers(0, 2, rows) * 1.0,
        "ward": random.integers(0, 3, rows) * 1.0,
        "years": random.uniform(0.5, 3, rows),
    }
    values["shift"] = np.log(values["years"])
    margins = 0.04 * (values["age"] - 60) + 0.5 * values["smoker"] - 0.3 * values["ward"] + values["shift"] - 0.4
    values["y"] = {
        "binomial": (random.logistic(size=rows) < margins) * 1.0,
        "gaussian": margins + random.normal(size=rows) * (1 + values["smoker"]),
        "poisson": random.poisson(np.exp(margins)) * 1.0,
    }[family]
    return values


def glm(family="binomial", **options):
    defaults = {"target": "y", "columns": ("age", "smoker", "ward"), "categories": {"ward": ["a", "b", "c"]}}
    return GLM(family=family, **defaults | options)


def fit_glm(task, values, sizes=None, groups=None, **options):
    """Return the estimates at three equal sites, or at sites of these sizes."""
    rows = len(values["y"])
    return fit(task, divide(values, sizes or [rows // 3, rows // 3, rows - rows // 3 * 2], groups), **options)[0]


def column(estimates, key):
    """Return one column of the coefficient table for the estimated terms."""
    return np.array([row[key] for row in estimates.tables["coefficients"] if not row["note"]], np.float64)


def marked(estimates):
    return {row["term"]: row["note"] for row in estimates.tables["coefficients"] if row["note"]}
