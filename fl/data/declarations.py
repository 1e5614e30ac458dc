"""The selections that an owner allows on a dataset without an approval. They never change how the data is read."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from fl.data.column_mapping import check_settings
from fl.errors import ConfigError


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Declarations:
    """A ``[datasets.NAME.allow]`` table. Columns and values are those of run files, after the column mapping."""

    categories: Mapping[str, Any] = dataclasses.field(default_factory=dict, hash=False)
    """The categories or classes that a run may list for a column, such as `{ dx = ["lung", "renal"] }`."""

    classes: tuple[str, ...] = ()
    """The classes that a run may list for images."""

    missing_values: Mapping[str, Any] = dataclasses.field(default_factory=dict, hash=False)
    """The codes that a run may read as missing, by column, such as `{ chol = [0] }`."""

    value_map: Mapping[str, Any] = dataclasses.field(default_factory=dict, hash=False)
    """The recodings that a run may use, written as in its `task.value_map`."""

    skip_missing: tuple[str, ...] = ()
    """The columns in which a missing value may exclude a row, as in an analysis of complete cases."""

    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict, hash=False)
    """The values that a run may give to other selecting keys of `[task]`, such as `{ step = [30], until = [360] }`."""

    unmasked: bool | None = None
    """Whether results of this dataset may leave the site without masks, as `secagg.unmasked = "allow"` permits for all
    datasets. It is meant for public or synthetic data, and `secagg.required` still refuses."""

    def __post_init__(self) -> None:
        for key, allowed in self.settings.items():
            if not isinstance(allowed, (list, tuple)):
                raise ConfigError(f"allow.settings.{key} is {allowed!r}, must be a list of the allowed values")
        try:
            check_settings(None, self.missing_values, self.value_map)
        except ConfigError as err:
            raise ConfigError(err.message.replace("task.", "allow.", 1), hint=err.hint) from err
        for column, values in self.categories.items():
            if not isinstance(values, (list, tuple)) or not all(isinstance(it, (str, int, float)) for it in values):
                raise ConfigError(
                    f"allow.categories.{column} is {values!r}, must be a list of texts or numbers",
                    hint=f'{column} = ["lung", "renal"]',
                )
