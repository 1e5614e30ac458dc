"""A site's ``datasets`` in the fleet file, and their translation into values of the ``fl-site`` chart."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Any, Literal

from fl.config.fields import field_values
from fl.errors import ConfigError

_CHART_KEYS = {
    "sub_path": "subPath",
    "id_column": "idColumn",
    "value_map": "valueMap",
    "missing_values": "missingValues",
    "totals_row": "totalsRow",
}
_POD_KEYS = ("name", "volume", "sub_path", "secret")
_MAPPING_KEYS = ("rename", "value_map", "missing_values", "header", "encoding", "totals_row")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DatasetConfig:
    """One entry of a site's ``datasets``."""

    name: str
    """The name that a run gives in ``run.dataset``. A run that names no dataset gets the one called ``default``."""

    volume: str
    """Name of the entry of ``data`` that holds the dataset."""

    sub_path: str | None = None
    """The dataset's directory or file, relative to that entry's path. Unset: the whole directory."""

    secret: str | None = None
    """Name of a Secret in the task namespace. Only this dataset's tasks get its keys, in ``/run/secrets/dataset``."""

    description: str | None = None
    """One line for researchers. The centre can read it."""

    columns: tuple[str, ...] | None = None
    """The columns that a run may use, as run files name them. Unset: ``data.columns`` of the policy, or all."""

    id_column: str | None = None
    """The column that identifies a person. Unset: ``data.id_column`` of the policy."""

    projects: tuple[str, ...] | None = None
    """The projects that may use the dataset. Unset: all."""

    population: str | None = None
    """Datasets with the same population share a privacy budget. Unset: the site's common budget."""

    rename: Mapping[str, Any] | None = None
    """The site's column names and units, as in ``[task]`` of ``site.toml``: ``{crp: c_reactive}``."""

    value_map: Mapping[str, Any] | None = None
    """The site's spellings of values: ``{sex: {male: M, female: [F, W]}}``."""

    missing_values: tuple[Any, ...] | Mapping[str, Any] | None = None
    """The site's codes for a missing value: ``[-999]`` for all columns, or ``{chol: [0]}`` by column."""

    header: tuple[str, ...] | None = None
    """The names of all columns, in order, if the table has no header row."""

    encoding: str | None = None
    """The encoding of the text tables, such as ``cp1250``. Unset: UTF-8."""

    totals_row: Literal["skip", "keep"] | None = None
    """What to do with a row that holds the sums of the other rows. Unset: as the run file says."""

    allow: Mapping[str, Any] | None = None
    """The selections that need no approval, as in ``datasets.toml``: ``{categories: {dx: [lung, renal]}}``."""

    def __post_init__(self) -> None:
        from edge.owner import datasets  # not at the top, because it imports NumPy

        sub_path = PurePosixPath(self.sub_path or "")
        if sub_path.is_absolute() or ".." in sub_path.parts:
            raise ConfigError(f"sub_path of dataset {self.name} is {self.sub_path!r}, must be relative, without ..")
        # Validate with the site's own loader, so that a mistake is found before any host is changed.
        given = self._given()
        table = {key: value for key, value in given.items() if key not in (*_POD_KEYS, *_MAPPING_KEYS)}
        task = {key: given[key] for key in _MAPPING_KEYS if key in given}
        datasets.from_table(self.name, table | {"path": f"/data/{sub_path}", "task": task})

    def chart_entry(self) -> dict[str, Any]:
        """Return the dataset's entry of the chart's ``datasets``."""
        return {_CHART_KEYS.get(key, key): value for key, value in self._given().items()}

    def _given(self) -> dict[str, Any]:
        values = field_values(self)
        return {key: _plain(value) for key, value in values.items() if value is not None}


def describe_changes(current: Mapping[str, Any], desired: Mapping[str, Any]) -> list[str]:
    """Describe how the datasets differ between two sets of chart values."""
    if desired.get("datasets") is None:
        return [] if current.get("datasets") is None else ["remove all datasets: tasks can then read all of data"]
    old, new = ({entry["name"]: entry for entry in values.get("datasets") or ()} for values in (current, desired))
    changes = [f"{'change' if name in old else 'offer'} {name}" for name in new if old.get(name) != new[name]]
    return changes + [f"withdraw {name}" for name in old if name not in new]


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _plain(item) for key, item in value.items()}
    return [_plain(item) for item in value] if isinstance(value, list | tuple) else value
