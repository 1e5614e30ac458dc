"""Small tabular studies, generated in a directory: one table a site, and a scenario file."""

from pathlib import Path

import numpy as np

RUN = """
[task]
name = "tabular"
target = "ill"
classes = [0, 1]
columns = ["age"]
hidden = []

[run]
rounds = 4

[population]
data = "sites"

[engine]
mode = "sequential"
"""

AGES = np.arange(20, 80)
ILL = (AGES > 55).astype(int)


def study(directory: Path, tables: str = "", **sites: tuple[np.ndarray, np.ndarray]) -> str:
    """Write each site's ages and labels, and return the scenario's file; by default there are two ordinary sites."""
    for name, (ages, labels) in (sites or {"north": (AGES, ILL), "south": (AGES + 1, ILL)}).items():
        (directory / "sites" / name).mkdir(parents=True)
        rows = "".join(f"{age},{label}\n" for age, label in zip(ages, labels, strict=True))
        (directory / "sites" / name / "t.csv").write_text(f"age,ill\n{rows}")
    (directory / "run.toml").write_text(RUN + tables)
    return str(directory / "run.toml")


def troubled_study(directory: Path) -> str:
    """No site has a positive case, two have -1 for missing ages, and ``west`` has a label that is no class."""
    coded, healthy = np.where(AGES % 10 == 0, -1, AGES), np.zeros_like(AGES)
    return study(
        directory,
        '[evaluation]\nmetrics = ["auroc"]\n',
        north=(coded, healthy),
        south=(coded, healthy),
        west=(AGES, healthy + 3),
    )
