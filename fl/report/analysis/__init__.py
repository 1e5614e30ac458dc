"""``AnalysisResult``: the result of a regression, a survival analysis or boosted trees, and its exports.

``analysis_tables`` formats it for the terminal and for HTML, and ``analysis_charts`` lays out its figures.
"""

from __future__ import annotations

import copy
import dataclasses
import json
import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.config.names import printable
from fl.errors import ConfigError
from fl.report.analysis import analysis_tables, labels, methods
from fl.report.csv_format import table_csv
from fl.report.formatting import names
from fl.report.result import read_result

if TYPE_CHECKING:
    import pandas as pd

QUESTION = "analysis"
"""The ``question`` of an analysis in ``measured.json``."""


@dataclasses.dataclass(frozen=True, repr=False)
class AnalysisResult:
    """The result of an analysis, such as ``glm``, ``cox``, ``kaplan_meier`` or ``gbdt``. ``print`` shows it as text.

    Example:
        >>> result = AnalysisResult.load("runs/heart")           # doctest: +SKIP
        >>> result.to_frame().set_index("term").ratio            # doctest: +SKIP

    Attributes:
        data: The content of the run's ``measured.json``.
    """

    data: Mapping[str, Any]

    @classmethod
    def load(cls, directory: str | os.PathLike[str]) -> AnalysisResult:
        """Read the result in a run's journal directory.

        Raises:
            ConfigError: If the run is not an analysis, or has no result yet.
            JournalError: If the directory is not a journal, or the result does not match the journal's digest.
        """
        return cls.from_dict(read_result(Path(directory)))

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> AnalysisResult:
        """Return the result in parsed JSON: that of ``to_json``, of ``--json``, or of ``GET /runs/NAME/result``.

        Raises:
            ConfigError: If it is not the result of an analysis.
        """
        found = data.get("result") or data
        if found.get("question") != QUESTION or "tables" not in found:
            raise ConfigError(
                "this is not the result of an analysis", hint="analyses are tasks such as glm, cox and kaplan_meier"
            )
        return cls(found)

    @property
    def kind(self) -> str:
        """The kind of analysis, such as ``glm``."""
        return str(self.data["analysis"])

    @property
    def title(self) -> str:
        """What was fitted, such as ``Logistic regression of ill``."""
        return str(self.data["title"])

    @property
    def tables(self) -> Mapping[str, Sequence[Mapping[str, Any]]]:
        """The rows of each table, the main table first. A number that is missing or not finite is ``None``.

        A study has the tables of all its analyses, named ``ANALYSIS.TABLE``.
        """
        return dict(self.data["tables"]) | {
            f"{name}.{table}": rows for name, part in self.parts.items() for table, rows in part.tables.items()
        }

    @property
    def parts(self) -> Mapping[str, AnalysisResult]:
        """The result of each analysis of a study, by name; empty for a single analysis."""
        return {name: AnalysisResult(part) for name, part in labels.parts(self.data).items() if name}

    @property
    def methods(self) -> str:
        """A draft of a paper's methods paragraph; empty if the result was stored without its settings."""
        return methods.methods(self.data)

    @property
    def summary(self) -> Mapping[str, Any]:
        """Single figures, such as ``events`` and ``deviance``."""
        return dict(self.data["summary"])

    @property
    def metrics(self) -> Mapping[str, float | None]:
        """The metrics on the test set; empty if there is no test set."""
        return dict((self.data.get("evaluation") or {}).get("metrics", {}))

    @property
    def rows(self) -> int:
        """The number of rows that the fit used; under differential privacy, of all records or patients."""
        return int(self.data["rows"])

    @property
    def rows_dropped(self) -> int | None:
        """The number of rows that were dropped for a missing value; ``None`` under differential privacy."""
        dropped = self.data["rows_dropped"]
        return None if dropped is None else int(dropped)

    @property
    def sites(self) -> tuple[str, ...]:
        """The sites whose rows were used."""
        return tuple(self.data["sites"])

    @property
    def figures(self) -> dict[str, float]:
        """The numbers of rows and sums, the numbers in ``summary``, and ``metrics``."""
        found = {**self.summary, **self.metrics, **{key: self.data[key] for key in ("rows", "rows_dropped", "sums")}}
        found |= {f"{name}.{key}": it for name, part in self.parts.items() for key, it in part.figures.items()}
        return {name: value for name, value in found.items() if analysis_tables.is_number(value)}

    def table(self, name: str | None = None) -> tuple[list[str], list[list[Any]]]:
        """Return the column names and the rows of a table, by default of the main table.

        Raises:
            ConfigError: If there is no such table.
        """
        name = next(iter(self.tables), "") if name is None else name
        if name not in self.tables:
            raise ConfigError(
                f"the result has no table {name[:80]!r}",
                hint=f"its tables are: {printable(names(list(self.tables), 12)) or 'none'}",
            )
        rows = self.tables[name]
        columns = analysis_tables.columns_of(rows)
        return columns, [[row.get(column) for column in columns] for row in rows]

    def to_frame(self, table: str | None = None) -> pd.DataFrame:
        """Return a table as a pandas DataFrame, by default the main table. Missing numbers are NaN.

        Raises:
            ConfigError: If there is no such table, or pandas is not installed.
        """
        from fl.report.trackers import require

        columns, rows = self.table(table)
        require("pandas")
        import pandas as pd

        frame = pd.DataFrame(rows, columns=columns)
        return frame.astype({column: "float64" for column in columns if frame[column].isna().all()})

    def to_csv(self, table: str | None = None) -> str:
        """Return a table as CSV at full precision. Text that looks like a formula gets a leading apostrophe.

        Raises:
            ConfigError: If there is no such table.
        """
        return table_csv(*self.table(table), is_exact=True)

    def to_dict(self) -> dict[str, Any]:
        """Return a copy of ``data``."""
        return copy.deepcopy(dict(self.data))

    def to_json(self) -> str:
        """Return the whole result as JSON at full precision."""
        return json.dumps(self.data, indent=2, ensure_ascii=False) + "\n"

    def to_text(self, width: int | None = None) -> str:
        """Return the result as text for a terminal, by default of the current one's width.

        A table that is too wide continues below with its remaining columns, so no number is ever truncated.
        """
        return analysis_tables.as_text(self.data, width or shutil.get_terminal_size((120, 24)).columns)

    def __str__(self) -> str:
        return self.to_text()

    def __repr__(self) -> str:
        return f"<AnalysisResult {self.title!r} with the tables {list(self.tables)}>"
