"""What an approval is bound to. All requests of one run have the same scope, or a narrower one."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
from collections.abc import Mapping
from typing import Any, Literal

from fl.config.fields import field_values
from fl.config.task_specs import spec_of
from fl.data.holdout import Holdout
from fl.projects.script import without_pooled

DEFAULT_MIN_CELL = 5
"""The output control that an approval binds if its request, such as a description, stated none."""

ID_LENGTH = 12
"""Hexadecimal digits of a study's id. The id is only a name: requests are compared with the whole scope."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Scope:
    """The code, data and protection of a study."""

    project: str
    purpose: str
    dataset: str
    """The dataset that the site resolved; empty at a site that declares none."""
    kind: Literal["built-in task", "custom task", "Flower app"]
    app: str
    """The SHA-256 of the bundle; empty for a built-in task, whose bundle contains no code."""
    settings: Mapping[str, Any]
    """The result of ``task_settings``, or the run config of a Flower app."""
    columns: tuple[str, ...] | None
    """The columns that the task names; ``None`` if its code chooses them."""
    protection: str
    """The encoded ``MinimumProtection``; empty for a Flower app."""
    mapping: Mapping[str, Any] | None = None
    """The owner's column mapping. A Flower app, and some stored studies, lack this and the next two fields."""
    holdout: Mapping[str, Any] | None = None
    """The ``[holdout]`` table without its fold; ``None`` if it selects nothing."""
    min_cell: int | None = None
    """The lowest ``analysis.min_cell``; ``None`` if the request is not part of a fit."""
    row_rule: Literal["terms"] | None = None
    """Set under any policy if the rules of ``fl.data.row_rule`` can differ. See ``coverage.Need.with_row_rule``."""
    base: Mapping[str, Any] | None = None
    """The digest, files and chat templates of the base model that the run sends, if any."""
    only_tests: str | None = None
    """``Study.only_tests``; see ``only_testing``."""

    @functools.cached_property
    def text(self) -> str:
        """The scope as canonical JSON."""
        return _canonical({k: v for k, v in field_values(self).items() if v is not None or k == "columns"})

    @functools.cached_property
    def digest(self) -> str:
        """The SHA-256 of ``text``."""
        return hashlib.sha256(self.text.encode()).hexdigest()

    @functools.cached_property
    def family(self) -> str:
        """A digest that is equal for scopes that differ only in their classes, categories and optional fields."""
        settings = dict(self.settings)
        for key, *column in self._value_lists():
            settings[key] = {**settings[key], column[0]: []} if column else []
        common = dataclasses.replace(self, settings=settings, mapping=None, holdout=None, min_cell=None, row_rule=None)
        return common.digest

    def includes(self, other: Scope) -> bool:
        """Return whether ``other`` is this scope, possibly after ``[data]`` has dropped some classes or categories."""
        own, others = self._value_lists(), other._value_lists()
        return (
            self.family == other.family
            and (self.mapping is None or other.mapping is None or self._binds(other))
            and own.keys() == others.keys()
            and all(set(map(_canonical, others[key])) <= set(map(_canonical, own[key])) for key in own)
        )

    def _binds(self, other: Scope) -> bool:
        is_lower = other.min_cell is not None and other.min_cell < (self.min_cell or DEFAULT_MIN_CELL)
        return not is_lower and Holdout(**self.holdout or {}).covers(Holdout(**other.holdout or {}))

    def _value_lists(self) -> dict[tuple[str, ...], list[Any]]:
        """Return the non-empty lists that global standardisation may shorten, by their path in the settings."""
        if self.kind == "Flower app":
            return {}
        lists: dict[tuple[str, ...], Any] = {("classes",): self.settings.get("classes")}
        if isinstance(categories := self.settings.get("categories"), dict):
            lists |= {("categories", column): values for column, values in categories.items()}
        return {path: values for path, values in lists.items() if values and isinstance(values, list)}


def task_settings(task: Mapping[str, Any]) -> dict[str, Any]:
    """Return a ``[task]`` table without the pooled statistics that ``fl.workflows.standardisation`` describes.

    They are recognised by name and shape, so that a custom task's option of the same name stays in the scope.
    The values in ``split_categories`` count as categories, because the site compares its records with both.
    """

    def is_statistic(key: str, value: Any) -> bool:
        if key in ("scale", "shares") and isinstance(value, dict):
            return all(isinstance(numbers, list) and all(map(_is_number, numbers)) for numbers in value.values())
        return key in ("target_mean", "target_std") and _is_number(value)

    settings = {key: value for key, value in without_pooled(task).items() if not is_statistic(key, value)}
    for entry in settings.pop("split_categories", ()) if spec_of(task).has_split_categories else ():
        categories = settings["categories"] = dict(settings.get("categories", {}))
        for column, values in entry.items():
            merged = {_canonical(value): value for value in (*categories.get(column, ()), *values)}
            categories[column] = list(merged.values())
    return settings


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float)


def _canonical(value: Any) -> str:
    return json.dumps(value, sort_keys=True, separators=(",", ":"))
