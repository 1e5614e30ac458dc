"""The tables of three hospitals of the UCI Heart Disease data set, or generated ones of the same form.

``FEDFLEET_HEART_DATA`` names the directory with the data set's files ``processed.HOSPITAL.data``. If it is not
set, the tables are generated.
"""

import os
from pathlib import Path

import numpy as np

from tests.e2e.cluster_sites.heart_task import SPREAD, TYPICAL

HEADER = "age,sex,cp,trestbps,chol,fbs,restecg,thalach,exang,oldpeak,num"
COMPLETE_ROWS = {"cleveland": 303, "hungarian": 261, "va": 130}


def write(hospital, directory):
    """Write a hospital's ``train.csv`` and ``test.csv``."""
    source = os.environ.get("FEDFLEET_HEART_DATA")
    rows = _read(Path(source, f"processed.{hospital}.data")) if source else _generate(COMPLETE_ROWS[hospital])
    is_test = np.arange(len(rows)) % 3 == 0
    directory.mkdir(parents=True)
    np.savetxt(directory / "train.csv", rows[~is_test], "%g", ",", header=HEADER, comments="")
    np.savetxt(directory / "test.csv", rows[is_test], "%g", ",", header=HEADER, comments="")


def _read(file):
    rows = np.genfromtxt(file, delimiter=",", usecols=(*range(10), 13))  # the other three columns are mostly missing
    return rows[~np.isnan(rows).any(axis=1)]


def _generate(count):
    generator = np.random.default_rng(count)
    hospital_shift = generator.normal(scale=0.3, size=10)
    standardised = generator.normal(hospital_shift, size=(count, 10))
    risk = standardised @ np.linspace(-1, 1, 10) + generator.logistic(size=count)
    return np.column_stack([standardised * SPREAD + TYPICAL, risk > 0])
