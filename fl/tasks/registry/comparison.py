"""Decides whether two ``[task]`` tables evaluate on the same examples, so that their models can be compared.

A key is a *model option* if it changes only the model or its preprocessing. Every other key may change which examples
a site holds out or what their labels are. A task declares its model options, so that a new key is refused.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.config.task_specs import TASKS, spec_of
from fl.data.identities import NON_READER_OPTIONS
from fl.tasks import registry

MODEL_OPTIONS: Mapping[str, frozenset[str]] = {name: frozenset(spec.model_options) for name, spec in TASKS.items()}
"""The model options of each built-in task."""

FEATURE_OPTIONS = frozenset({"columns", "categories", "dates", "yes_no"})
"""Model options of ``tabular`` and ``gbdt`` if ``group`` is set. Otherwise a row's features decide whether it is held
out. For ``glm`` and ``cox`` they also decide which rows are dropped as incomplete."""


def model_options(task: Mapping[str, Any], *, is_private: bool = False) -> frozenset[str]:
    """Return the keys in which another model's ``[task]`` may differ. A custom task has none."""
    keys = MODEL_OPTIONS.get(task["name"], frozenset())
    if task.get("group"):
        return keys | FEATURE_OPTIONS if spec_of(task).keeps_incomplete_rows else keys
    # Under differential privacy, nearly every option is part of an example's identity; see ``identities.of_content``.
    return keys & NON_READER_OPTIONS if is_private and spec_of(task).identity_has_options else keys


def differences(first: Mapping[str, Any], second: Mapping[str, Any]) -> list[str]:
    """Return the keys with different values. For a built-in task, a missing key equals its default.

    Raises:
        ConfigError: If a table of a built-in task is invalid.
    """
    if first["name"] != second["name"]:
        return ["name"]
    keys = sorted(key for key in {*first, *second} if first.get(key) != second.get(key))
    if not keys or first["name"] not in registry.BUILT_IN:
        return keys
    one, other = (
        registry.create(table["name"], {key: value for key, value in table.items() if key != "name"})
        for table in (first, second)
    )
    return [key for key in keys if key != "centre" and getattr(one, key) != getattr(other, key)]  # sites ignore centre


def data_differences(first: Mapping[str, Any], second: Mapping[str, Any], *, is_private: bool = False) -> list[str]:
    """Return the differing keys that prevent a comparison; errors as for ``differences``."""
    allowed = model_options(first, is_private=is_private)
    if spec_of(first).model_options and not (is_private or first.get("group") or second.get("group")):
        allowed |= {"group"}  # "" splits like an unset key
    return [key for key in differences(first, second) if key not in allowed]


def split_categories(task: Mapping[str, Any]) -> Any:
    """Return the categories by which a ``[task]`` table without ``group`` identifies a row."""
    return (task.get("split_categories") or [task.get("categories", {})])[0]


def with_overrides(task: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Apply overrides to a ``[task]`` table. ``None`` removes a key."""
    return {key: value for key, value in {**task, **overrides}.items() if value is not None or key not in overrides}
