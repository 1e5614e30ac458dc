"""The warning for a tabular run in which each site standardises or imputes columns with its own statistics."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.arrays import ArrayFile
from fl.config.run_kinds import kind_of
from fl.config.task_specs import spec_of
from fl.errors import FLError
from fl.report.formatting import names
from fl.system.files import state_directory


def scaling_warning(config: Mapping[str, Any], *, is_tabular: bool = False) -> str | None:
    """Return the warning for a run, or ``None`` if all sites scale and impute with the same statistics.

    A custom task is checked only with ``is_tabular``, which says that it is derived from ``Tabular``.

    Example:
        >>> scaling_warning({"task": {"name": "tabular", "columns": ["age"], "scale": {"age": [54, 19]}}})
    """
    task = config.get("task", {})
    # A private run refuses such columns, and a statistics query trains nothing.
    if not (is_tabular or spec_of(task).standardises) or "privacy" in config or not kind_of(config).has_rounds:
        return None
    if config.get("data", {}).get("scale") == "all":
        return None
    task = {**task, **_inherited(config.get("run", {}).get("initial_model"))}
    indicators = [*task.get("categories", ()), *task.get("yes_no", ())]
    fix = 'the model cannot be exported for prediction; set data.scale = "all" to use the statistics of all sites'
    if columns := [name for name in task.get("columns", ()) if name not in (*indicators, *task.get("scale", ()))]:
        return (
            f"each site standardises {names(columns, 3)} with its own mean and standard deviation, so differences "
            f"between sites are hidden and {fix}"
        )
    columns = [name for name in indicators if name not in task.get("shares", ())]
    if columns and task.get("missing") == "mean":
        return f"each site imputes {names(columns, 3)} with its own frequencies, so {fix}"
    return None


def _inherited(model: str | None) -> Mapping[str, Any]:
    """Return the keys of ``[task]`` that a warm start inherits from its initial model."""
    if not model:
        return {}
    from fl.workflows import standardisation  # it imports all queries, which every submission would wait for

    try:
        with ArrayFile(Path(state_directory.expand(model))) as file:
            return standardisation.of_model(file)
    except (FLError, OSError):  # the run itself reports a model that cannot be read
        return {}
