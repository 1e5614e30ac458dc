"""The ``[labels]`` table of a run file. It is never sent to a site."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Mapping
from typing import Any

from fl.errors import ConfigError

_GENERATED = ("no", "yes", "TRUE", "FALSE", "Inf", "all", "intercept", "Intercept", "GLOBAL")
"""Words of terms and levels that a run file need not contain."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LabelsSection:
    """The ``[labels]`` table: the names and units in the tables and figures of an analysis."""

    title: str = ""
    """The title of the result."""

    analyses: dict[str, str] = dataclasses.field(default_factory=dict)
    """The title of each analysis of a study."""

    columns: dict[str, str] = dataclasses.field(default_factory=dict)
    """The label of each column. That of ``task.time`` names the time axis."""

    units: dict[str, str] = dataclasses.field(default_factory=dict)
    """The unit of each column. Values are not converted."""

    levels: dict[str, dict[str, str]] = dataclasses.field(default_factory=dict)
    """For each category, the labels of its values, such as ``{ arm = { 0 = "Placebo", 1 = "Drug" } }``."""

    terms: dict[str, str] = dataclasses.field(default_factory=dict)
    """The labels of a model's terms, such as ``{ "I(age/10)" = "Age, per 10 years" }``."""

    def __post_init__(self) -> None:
        tables: dict[str, Any] = {key: getattr(self, key) for key in ("analyses", "columns", "units", "terms")}
        for key, table in (tables | {f"levels.{name}": it for name, it in self.levels.items()}).items():
            if not isinstance(table, Mapping) or not all(isinstance(it, str) and it.strip() for it in table.values()):
                raise ConfigError(
                    f"labels.{key} must be a table of non-empty texts",
                    hint=f'write {key} = {{ "name" = "Label" }}, with quotes around a name that has a dot',
                )
            if key.startswith("levels.") and len(set(table.values())) < len(table):
                raise ConfigError(f"labels.{key} gives two values one label", hint="task.value_map merges values")

    def warnings(self, task: object) -> list[str]:
        """Return a warning for each label of a name that occurs nowhere in the task's settings."""
        text = json.dumps(task, ensure_ascii=False, default=str)

        def occurs(name: str) -> bool:
            return bool(re.search(rf"(?<!\w){re.escape(name)}(?!\w)", text))

        keys = ("analyses", "columns", "units", "levels")
        unused = [f"{key}.{name}" for key in keys for name in getattr(self, key) if not occurs(name)]
        derived = {f"levels.{column}": levels for column, levels in self.levels.items()} | {"terms": self.terms}
        unused += [
            f"{key}.{name}"
            for key, names in derived.items()
            for name in names
            if not all(word in _GENERATED or occurs(word) for word in re.findall(r"(?<![\w)])\w+", name))
        ]
        return [f"labels.{name} has no effect: [task] does not name it; check its spelling" for name in unused]
