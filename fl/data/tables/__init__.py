"""Reads a site's table: finds the file, detects its format, and converts its columns.

``open_table`` detects the format (``text`` for CSV and similar files, ``workbook`` for spreadsheets, ``json_records``,
``readstat`` for SPSS, Stata and SAS) and returns the columns under the names that the run file uses. The run file
defines each column's type for all sites; types are never inferred from a file's content.

``Reader`` adds the settings of a run file and a site: ``rules`` recodes values, and ``checks``, ``sentinels`` and
``totals`` refuse or report those that are misread.

Rows are counted from 1, excluding the header and any rows above it.
"""

from fl.data.tables.files import find, ignored_tables, open_table
from fl.data.tables.reader import Reader
from fl.data.tables.table import BLANK, Table
from fl.data.tables.words import MISSING, as_text

__all__ = ["BLANK", "MISSING", "Reader", "Table", "as_text", "find", "ignored_tables", "open_table"]
