"""The tables of three hospitals of the UCI Heart Disease data set.

``FEDFLEET_HEART_DATA`` names the directory with the data set's files ``processed.HOSPITAL.data``. If it is not
set, the sites keep the tutorial's sample data.
"""

import os
from pathlib import Path

import numpy as np

HEADER = "age,sex,cp,trestbps,chol,fbs,restecg,thalach,exang,oldpeak,num"


def replace_samples(hospital, directory):
    """Write a hospital's ``train.csv`` and ``test.csv``, if the data set is available."""
    source = os.environ.get("FEDFLEET_HEART_DATA")
    if not source:
        return
    rows = _read(Path(source, f"processed.{hospital}.data"))
    is_test = np.arange(len(rows)) % 3 == 0
    np.savetxt(directory / "train.csv", rows[~is_test], "%g", ",", header=HEADER, comments="")
    np.savetxt(directory / "test.csv", rows[is_test], "%g", ",", header=HEADER, comments="")


def _read(file):
    rows = np.genfromtxt(file, delimiter=",", usecols=(*range(10), 13))  # the other three columns are mostly missing
    return rows[~np.isnan(rows).any(axis=1)]
