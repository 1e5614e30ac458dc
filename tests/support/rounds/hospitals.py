"""Tables of synthetic hospitals, and the task that reads them."""

import json
from pathlib import Path

import numpy as np
import pandas as pd

from fl.workflows.analytics import RESULT

TASK = {
    "name": "tabular",
    "target": "urgent",
    "classes": ["no", "yes"],
    "columns": ["age", "crp", "ward", "admitted", "smoker"],
    "categories": {"ward": ["surgery", "medicine"]},
    "dates": {"admitted": "2020-01-01"},
    "yes_no": ["smoker"],
    "group": "patient",
}


def table(rows: int, seed: int) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    return pd.DataFrame(
        {
            "patient": rng.integers(0, max(2, rows // 2), rows) + 1000 * seed,
            "age": rng.integers(0, 100, rows),
            "crp": np.where(rng.random(rows) < 0.1, np.nan, rng.lognormal(2, 1.5, rows).round(3)),
            "ward": rng.choice(["surgery", "medicine", "maternity"], rows),
            "admitted": pd.Timestamp("2021-05-05") + pd.to_timedelta(rng.integers(0, 900, rows), "D"),
            "smoker": rng.choice(["yes", "no"], rows),
            "urgent": rng.choice(["yes", "no"], rows, p=[0.3, 0.7]),
        }
    )


def write_tables(folder: Path, *sizes: int) -> tuple[list[pd.DataFrame], dict[str, Path]]:
    """The tables of some sites, with their paths."""
    found, directories = [], {}
    for number, rows in enumerate(sizes, 1):
        directory = directories[f"site-{number}"] = folder / f"site-{number}"
        directory.mkdir(parents=True)
        found.append(table(rows, number))
        found[-1].to_csv(directory / "patients.csv", index=False)
    return found, directories


def answer(directory: Path) -> dict:
    return json.loads((directory / RESULT).read_text())
