"""Write one table for each of four hospitals to ``hospitals/``, next to this file.

``python make_tables.py DIRECTORY`` converts the files ``processed.HOSPITAL.data`` of the UCI Heart Disease data set
(Janosi, Steinbrunn, Pfisterer and Detrano 1989; CC BY 4.0). Without an argument, the patients are generated.
"""

import sys
from pathlib import Path

import numpy as np

COLUMNS = ("age", "sex", "cp", "trestbps", "chol", "fbs", "restecg", "thalach", "exang", "oldpeak")

HOSPITALS = {"cleveland": (303, 164), "hungarian": (261, 163), "switzerland": (46, 1), "va": (129, 29)}
"""The number of complete records in the data set, and of those without heart disease."""


def read(file: Path) -> tuple[np.ndarray, np.ndarray]:
    """Return a hospital's complete records, and whether each patient is ill. Three columns are mostly missing."""
    rows = np.genfromtxt(file, delimiter=",", usecols=(*range(len(COLUMNS)), 13))
    rows[rows[:, COLUMNS.index("trestbps")] == 0] = np.nan  # a code for a missing blood pressure
    complete = rows[~np.isnan(rows).any(axis=1)]
    return complete[:, :-1], complete[:, -1] > 0


def generate(size: int, healthy: int) -> tuple[np.ndarray, np.ndarray]:
    """Return made-up records with the same columns."""
    random = np.random.RandomState(size)
    is_ill = random.permutation(size) >= healthy
    columns = [
        random.normal(51 + 4 * is_ill, 9).round(),
        random.binomial(1, 0.65 + 0.2 * is_ill),
        1 + random.binomial(3, 0.6 + 0.2 * is_ill),
        random.normal(130 + 5 * is_ill, 18).round(),
        random.normal(235 + 10 * is_ill, 50).round(),
        random.binomial(1, 0.3, size),
        random.binomial(2, 0.45, size),
        random.normal(148 - 14 * is_ill, 24).round(),
        random.binomial(1, 0.25 + 0.3 * is_ill),
        random.exponential(0.6 + 0.6 * is_ill).round(1),
    ]
    return np.column_stack(columns), is_ill


def main(directory: Path, source: Path | None = None) -> None:
    """Write the tables. Every third patient is in the test set."""
    directory.mkdir(exist_ok=True)
    for hospital, sizes in HOSPITALS.items():
        records, is_ill = read(source / f"processed.{hospital}.data") if source else generate(*sizes)
        lines = [",".join([*COLUMNS, "disease", "set"])]
        for place, record in enumerate(records):
            values = [f"{value:g}" for value in record]
            lines.append(",".join([*values, "yes" if is_ill[place] else "no", "train" if place % 3 else "test"]))
        (directory / f"{hospital}.csv").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main(Path(__file__).parent / "hospitals", *map(Path, sys.argv[1:2]))
