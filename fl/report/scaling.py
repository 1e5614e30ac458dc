"""The warning for a tabular run in which each site standardises its columns with its own statistics."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.arrays import ArrayFile
from fl.errors import FLError
from fl.report.formatting import names
from fl.workflows import standardisation


def scaling_warning(config: Mapping[str, Any]) -> str | None:
    """Return the warning for a run with several sites, or ``None`` if they all use the same scale.

    Example:
        >>> scaling_warning({"task": {"name": "tabular", "columns": ["age"], "scale": {"age": [54, 19]}}})
    """
    task = config.get("task", {})
    # A private run refuses such columns, and a statistics query trains nothing.
    if task.get("name") != "tabular" or "privacy" in config or "measure" in config:
        return None
    if config.get("data", {}).get("scale") == "all":
        return None
    unscaled = {*task.get("categories", ()), *task.get("yes_no", ())}
    shared = {*task.get("scale", ()), *_scale_of(config.get("run", {}).get("initial_model"))}
    columns = [name for name in task.get("columns", ()) if name not in unscaled and name not in shared]
    if not columns:
        return None
    return (
        f"each site standardises {names(columns, 3)} with its own mean and standard deviation, which hides differences "
        'between sites from the model; set data.scale = "all" to use the statistics of all sites'
    )


def _scale_of(model: str | None) -> Mapping[str, Any]:
    """Return the scale that a warm start inherits from its initial model."""
    if not model:
        return {}
    try:
        with ArrayFile(Path(model)) as file:
            scale: Mapping[str, Any] = standardisation.of_model(file).get("scale", {})
    except (FLError, OSError):  # the run itself reports a model that cannot be read
        return {}
    return scale
