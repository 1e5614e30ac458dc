"""Global standardisation: the feature scales, categories and classes that ``[data]`` derives from all sites' data.

``data_statistics`` computes them before round 1, as overrides of keys of ``[task]``, so a task needs no special
support. They define the meaning of a model's inputs, so they are stored in the model file's header and apply to every
later run that trains or evaluates that model.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from fl.arrays import ArrayFile
from fl.data.scaling import is_constant
from fl.errors import JournalError, RunError
from fl.projects.script import OWN_VALUES, POOLED
from fl.queries.pooled_estimates import is_entry
from fl.runfile import DataSection

HEADER = "fedfleet.task"
"""Key in the header of a model's file; its value is JSON."""
KEYS = frozenset({"scale", "shares", "categories", "split_categories", "classes", "target_mean", "target_std", POOLED})
"""The keys of ``[task]`` that a model file may override. ``pooled_values`` computes the last, for a script."""


def from_moments(
    data: DataSection,
    task: Mapping[str, Any],
    columns: Sequence[Mapping[str, Any]],
    *,
    is_suppressed: bool = False,
    has_target: bool = True,
) -> dict[str, Any]:
    """Derive the overrides of ``[task]`` from the pooled column statistics. A scale set in the run file is unchanged.

    Args:
        data: The ``[data]`` table.
        task: The ``[task]`` table.
        columns: The result of ``Moments``, with the target last. One that is ``absent`` gets no overrides.
        is_suppressed: Whether a site suppresses small counts. All classes are then included, because a class with the
            count 0 may occur, and the site that has it would refuse to train without it.
        has_target: If false, the last column is an input too.

    Raises:
        RunError: If fewer than two classes occur.
    """
    if not columns:
        return {}
    inputs = [column for column in (columns[:-1] if has_target else columns) if "absent" not in column]
    target = columns[-1]
    has_target = has_target and "absent" not in target
    overrides: dict[str, Any] = {}
    counts = {
        feature["name"]: [*feature["values"].values(), feature.get("other", 0)]
        for feature in inputs
        if "values" in feature
    }
    if data.categories == "found":
        for name, values in task.get("categories", {}).items():
            if name not in counts:
                overrides.setdefault("categories", {})[name] = list(values)
                continue
            category_counts = counts[name][:-1]
            min_count = min(data.min_count, max(category_counts, default=0))
            included_indices = [index for index, count in enumerate(category_counts) if count >= min_count]
            overrides.setdefault("categories", {})[name] = [values[index] for index in included_indices]
            included_counts = [category_counts[index] for index in included_indices]
            counts[name] = [*included_counts, sum(counts[name]) - sum(included_counts)]
    if data.classes == "found" and task.get("classes") and has_target and not is_suppressed:
        found = [name for name, count in zip(task["classes"], target["values"].values(), strict=True) if count]
        if len(found) < 2:
            raise RunError(
                f"only {len(found)} of task.classes occurs at the sites, but a classifier needs at least 2",
                hint="fl data describe RUN.toml shows the count of each class",
            )
        overrides["classes"] = found
    if data.scale == "all":
        if scale := {column["name"]: _scale(column) for column in inputs if "values" not in column}:
            overrides["scale"] = scale | task.get("scale", {})
        if counts and task.get("missing") == "mean":
            shares = {name: [count / max(1, sum(found)) for count in found] for name, found in counts.items()}
            yes_shares = {
                feature["name"]: shares[feature["name"]][1:2] for feature in inputs if feature["kind"] == "yes_no"
            }
            overrides["shares"] = shares | yes_shares | task.get("shares", {})
        if has_target and target["kind"] == "number" and not task.keys() & {"target_mean", "target_std"}:
            overrides["target_mean"], overrides["target_std"] = _scale(target)
    return overrides


def with_own_values(agreed: Mapping[str, Any]) -> dict[str, Any]:
    """Return the overrides with which a script's calls of ``pooled`` get its site's own values."""
    return {key: OWN_VALUES if key == POOLED else value for key, value in agreed.items()}


def as_header(agreed: Mapping[str, Any]) -> dict[str, str]:
    """Return the header fields that store the overrides in a model file; empty if there are none."""
    return {HEADER: json.dumps(agreed, sort_keys=True)} if agreed else {}


def of_model(model: ArrayFile) -> dict[str, Any]:
    """Read the overrides from a model file's header.

    Raises:
        JournalError: If they are malformed, or contain a key that is not in ``KEYS``.
    """
    try:
        overrides = json.loads(model.metadata.get(HEADER, "{}"))
    except (ValueError, TypeError, RecursionError):
        overrides = None
    if not isinstance(overrides, dict) or not overrides.keys() <= KEYS or not _has_valid_calls(overrides):
        raise JournalError(f"{model.path}: {HEADER} in its header is invalid", hint="fl model download")
    return overrides


def _has_valid_calls(overrides: Mapping[str, Any]) -> bool:
    calls = overrides.get(POOLED, {})
    return isinstance(calls, dict) and all(map(is_entry, calls.values()))


def _scale(column: Mapping[str, Any]) -> list[float]:
    """Return a column's mean and standard deviation; an empty or constant column is not scaled up."""
    mean, deviation = column.get("mean", 0.0), column.get("deviation", 0.0)
    if is_constant(mean, deviation):  # differences in the last bit of a large value must not become large inputs
        return [mean, max(1.0, abs(mean)) if deviation else 1.0]
    return [mean, deviation]
