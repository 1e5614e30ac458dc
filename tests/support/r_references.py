"""A generated cohort at uneven sites, and R's results on it.

``python -m tests.support.r_references NAME`` runs ``tests/fl/analyses/references/NAME.R``, which finds the cohort in
the data frame ``d`` and leaves a list in ``result``, and writes that list to ``NAME.json``. It needs R with jsonlite
and the script's packages. Tests read only the JSON.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

from tests.support.analyses import divide

REFERENCES = Path(__file__).parents[1] / "fl/analyses/references"
SIZES = (310, 45, 160, 85)
CATEGORIES = {"sex": ("f", "m"), "stage": ("I", "II", "III")}
DATES = ("start", "end")

_RUN = """
paths <- commandArgs(TRUE)
d <- read.csv(paths[1], stringsAsFactors = TRUE, colClasses = c(start = "Date", end = "Date"))
source(paths[2])
writeLines(jsonlite::toJSON(result, digits = I(15), auto_unbox = TRUE, pretty = TRUE, na = "null"), paths[3])
"""


def cohort():
    """Return the columns as in ``Rows``: a category is an index, a date counts days, and only ``bmi`` has gaps."""
    rng, rows = np.random.RandomState(60), sum(SIZES)  # unlike Generator, its stream is the same in every NumPy
    site = np.repeat(np.arange(len(SIZES)), SIZES)
    age, marker = rng.normal(58 + 3 * site, 11).round(1), rng.lognormal(1, 0.7, rows).round(3)
    sex, treated, stage = rng.randint(0, 2, rows), rng.binomial(1, 0.4 + 0.06 * site), rng.randint(0, 3, rows)
    risk = 0.03 * (age - 60) - (0.6 - 0.15 * site) * treated + 0.2 * sex + 0.35 * stage + 0.3 * np.log(marker) - 0.5
    death, censoring = 30 * rng.weibull(1 + 0.3 * treated) / np.exp(risk + 0.1 * site), rng.uniform(5, 70, rows)
    time, start = np.ceil(np.minimum(death, censoring)), rng.randint(17000, 18000, rows)
    years, trials, chance = rng.uniform(0.5, 4, rows).round(2), rng.randint(1, 12, rows), 1 / (1 + np.exp(-risk))
    columns = {
        "site": site,
        "family": 1000 * site + np.arange(rows) // 3,
        "age": age,
        "sex": sex,
        "stage": stage,
        "treated": treated,
        "marker": marker,
        "bmi": np.where(rng.rand(rows) < 0.08, np.nan, rng.normal(27, 4, rows).round(1)),
        "weight": rng.uniform(0.4, 3, rows).round(2),
        "entry": np.floor(time * rng.rand(rows)) * rng.randint(0, 2, rows),
        "time": time,
        "died": death <= censoring,
        "start": start,
        "end": start + 30 * time - rng.randint(0, 30, rows),
        "pressure": rng.normal(130 + 10 * risk, 12).round(1),
        "ill": rng.binomial(1, chance),
        "years": years,
        "visits": rng.poisson(years * np.exp(risk) * rng.gamma(2, 0.5, rows)),
        "trials": trials,
        "successes": rng.binomial(trials, chance),
    }
    return {name: column.astype(np.float64) for name, column in columns.items()}


def sites(*, group=None, **more):
    """Return the ``Rows`` of each site, with further or replaced columns."""
    columns = cohort() | more
    return divide(columns, SIZES, columns[group].astype(np.int64) if group else None)


def write_csv(path, site=None):
    """Write the rows of one site, or of all, with names of levels and ISO dates."""
    columns = cohort()
    rows = [row for row, at in enumerate(columns["site"]) if site in (None, at)]
    lines = [columns, *([_text(name, column[row]) for name, column in columns.items()] for row in rows)]
    path.write_text("".join(",".join(line) + "\n" for line in lines))


def reference(name):
    """Return the stored result of a script."""
    return json.loads((REFERENCES / f"{name}.json").read_text())


def _text(name, value):
    if name in CATEGORIES:
        return CATEGORIES[name][int(value)]
    if name in DATES:
        return str(np.datetime64(int(value), "D"))
    return "" if np.isnan(value) else f"{value:.15g}"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        write_csv(data := Path(directory, "cohort.csv"))
        for script in sys.argv[1:]:
            paths = data, REFERENCES / f"{script}.R", REFERENCES / f"{script}.json"
            subprocess.run(["Rscript", "-", *paths], input=_RUN, text=True, check=True)
