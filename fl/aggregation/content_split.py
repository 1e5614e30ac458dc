"""Whether a custom task's model was trained with the split of arrays and data frames by their content.

``Task.from_datasets`` splits them by content under the method ``hash``. A model whose header records that method but
lacks this module's key was trained on a split by position, and must keep it, or it would be evaluated on its training
examples. Sites get the method ``keys`` for such a model, which is ``hash`` for every other task.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.aggregation import data_checks
from fl.arrays import ArrayFile
from fl.projects.script import is_script

HEADER = "fedfleet.split_by_content"


def applies(task: Mapping[str, Any], model: Path | None) -> bool:
    """Whether sites may split by content for a model file, or for a new model."""
    if model is None or not _is_task_object(task):
        return True
    with ArrayFile(model) as file:
        header = file.metadata
    return HEADER in header or data_checks.HEADER not in header or data_checks.ANALYSIS_HEADER in header


def as_header(task: Mapping[str, Any], *, is_by_content: bool) -> dict[str, str]:
    """Return the header fields for the initial model of a run."""
    return {HEADER: "true"} if is_by_content and _is_task_object(task) else {}


def _is_task_object(task: Mapping[str, Any]) -> bool:
    return ":" in task["name"] and not is_script(task["name"])
