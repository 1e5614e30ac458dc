"""Reuses the statistics of an earlier run for the default scaling, if a new query would reveal a site.

The sites would hold such a query for their owners (``fl.secagg.differencing``), and so every default run after a site
has joined, or while one is offline. The centre therefore offers each new run what its project has journalled for the
same data and split (``server.scheduler.scaling_offers``). A run whose sites allow it always asks them again.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from fl.secagg import differencing
from fl.system.files import write_atomic
from fl.system.text import counted

FILE = "earlier_scaling.json"
REUSED_FROM = "reused_from"
"""In a run's result: the run that computed it, if that is another one."""

_NOT_ABOUT_DATA = ("hidden", "normalisation", "centre")
"""Keys of ``[task]`` that change no statistic."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """An earlier result that a run may reuse."""

    run: str
    """The run that computed it."""
    result: dict[str, Any]
    """The content of its ``measured.json``."""
    cohorts: list[list[str]]
    """The sites of the project's masked queries about this dataset, oldest first."""

    def save(self, journal: Path) -> None:
        """Write the offer into a journal's directory; raises ``StorageError``."""
        write_atomic(journal / FILE, json.dumps(dataclasses.asdict(self)).encode(), mode=0o600)

    def replaces_query(self, sites: Collection[str]) -> bool:
        """Return whether these sites would hold a query."""
        return bool(differencing.exposed_sites(sites, self.cohorts))

    def reused(self) -> dict[str, Any]:
        """Return the statistics for the new run's result, without the earlier run's warnings."""
        found = {key: value for key, value in self.result.items() if key not in ("warnings", "site_warnings")}
        return found | {REUSED_FROM: self.run}

    def explain(self, sites: Collection[str]) -> str:
        """Return the run's warning."""
        exposed = ", ".join(differencing.exposed_sites(sites, self.cohorts))
        earlier_sites = counted(len(self.result["sites"]), "site")
        return (
            f"the columns are scaled with the statistics of run {self.run} ({earlier_sites}), because the difference "
            f'from a new query would reveal {exposed}; data.scale = "all" asks the owners instead'
        )


def load(journal: Path) -> Offer | None:
    """Return a run's offer; ``None`` if it has none, as in a simulation."""
    try:
        return Offer(**json.loads((journal / FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def discard(journal: Path) -> None:
    """Delete a run's offer, so that its journal keeps no result that it has not used."""
    (journal / FILE).unlink(missing_ok=True)


def is_reused(result: Path) -> bool:
    """Return whether the file of a run's result exists, and has another run's statistics."""
    try:
        return REUSED_FROM in json.loads(result.read_bytes())
    except (OSError, ValueError):
        return False


def may_reuse(run_file: Mapping[str, Any]) -> bool:
    """Return whether a stored configuration has the default query of a built-in task, under masks."""
    data = run_file.get("data") or {}
    is_default = data.get("optional") and "found" not in (data.get("categories"), data.get("classes"))
    return bool(is_default and run_file.get("secagg") and ":" not in run_file["task"]["name"])


def inputs_of(run_file: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that decide the statistics of a dataset: its columns, its rows, and their split."""
    data, run = run_file.get("data") or {}, run_file.get("run") or {}
    return {
        "task": {key: value for key, value in run_file.get("task", {}).items() if key not in _NOT_ABOUT_DATA},
        "data": [data.get(key) for key in ("scale", "categories", "classes", "training_only")],
        "split": [run_file.get("holdout"), run_file.get("evaluation", {}).get("split"), run.get("initial_model")],
    }
