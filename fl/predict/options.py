"""The options of batch prediction."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Literal

from fl.data.column_mapping import SiteTask
from fl.errors import ConfigError
from fl.system.files.encodings import check_encoding


@dataclasses.dataclass(frozen=True, kw_only=True)
class ReadOptions:
    """How ``Predictor.predict`` reads a table, in addition to the settings that the model was trained with."""

    keep: Sequence[str] | None = None
    """The columns to copy to the result, such as IDs. Unset: all columns that are not inputs of the model."""

    mapping: SiteTask = dataclasses.field(default_factory=SiteTask)
    """A site's column names, units and codes, such as ``SiteTask.from_file(Path("site.toml"))``."""

    decimal: Literal[".", ","] | None = None
    """The decimal separator of ambiguous numbers, such as 11.250."""

    date_order: Literal["day-first", "month-first"] | None = None
    """The order in dates such as 01/03/2024."""

    encoding: str | None = None
    """The encoding of text files without a byte order mark, such as ``cp1250``. Unset: the mapping's, or else UTF-8."""

    frames: Literal["first", "middle", "all"] | None = None
    """Which pages or frames of an image file are scored. Unset: as in training, or else several are refused."""

    def __post_init__(self) -> None:
        if self.frames not in (None, "first", "middle", "all"):
            raise ConfigError(f"frames is {self.frames!r}, must be first, middle or all")
        check_encoding("encoding", self.encoding)
        if self.decimal not in (None, ".", ","):
            raise ConfigError(f"the decimal separator is {self.decimal!r}, must be '.' or ','")
        if self.date_order not in (None, "day-first", "month-first"):
            raise ConfigError(f"the date order is {self.date_order!r}, must be day-first or month-first")
        if isinstance(self.keep, str):
            raise ConfigError("keep is a string, must be a list of columns", hint=f"keep=[{self.keep!r}]")
