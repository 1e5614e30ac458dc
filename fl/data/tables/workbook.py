"""Reads spreadsheet workbooks for ``open_table``, from the one sheet that has the run file's columns."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fl.data.tables import cells, header
from fl.data.tables.rules import ReaderArguments
from fl.data.tables.table import Table
from fl.data.tables.words import as_text, normalise
from fl.errors import TaskError
from fl.system.installation.extras import require


def read(path: Path, request: ReaderArguments) -> Table:
    """Read the requested columns of a workbook."""
    sheet, names, rows, titles, _ = read_sheet(path, request)
    table = {
        column: cells.to_arrow(
            [row[place] for row in rows], is_number=request.parses_as_number(column), is_text=request.is_text(column)
        )
        for column, place in header.locate(path, request.columns, names).items()
    }
    left_out = [f"{titles} title row{'s' * (titles > 1)}"] if titles else []
    return Table.of(path, table, request, [f"sheet {sheet}"], left_out=left_out)


def read_sheet(path: Path, request: ReaderArguments) -> tuple[str, list[str], list[list[Any]], int, tuple[int, int]]:
    """Read the sheet that has the requested columns.

    Returns:
        Its name, header, data rows and number of title rows, and the row and the column of its first data cell.

    Raises:
        TaskError: If it cannot be read, or not exactly one sheet has all the columns.
    """
    require("python_calamine", extra="tables")
    import python_calamine as calamine

    columns = request.columns
    wanted = {normalise(name) for name in columns}
    best: tuple[int, str, int, list[str], list[list[Any]]] | None = None
    complete_sheets: list[str] = []
    starts: dict[str, tuple[int, int]] = {}
    try:
        with calamine.CalamineWorkbook.from_path(str(path)) as workbook:
            for name in workbook.sheet_names:
                content = workbook.get_sheet_by_name(name)
                rows, starts[name] = content.to_python(), content.start or (0, 0)
                heads = ((n, [as_text(cell) or "" for cell in row]) for n, row in enumerate(rows[: header.TITLE_ROWS]))
                number, names, matches = header.best(heads, columns)
                if matches == len(wanted):
                    complete_sheets.append(name)
                if best is None or matches > best[0]:
                    best = matches, name, number, list(names), rows
    except (calamine.CalamineError, OSError) as err:
        raise TaskError(
            f"cannot read {path}: {err}",
            hint="open it in a spreadsheet and save it again, without a password",
            public="the workbook cannot be read",
        ) from err
    if len(complete_sheets) > 1:
        raise TaskError(
            f"{path} has {len(complete_sheets)} sheets with these columns: {', '.join(complete_sheets)}",
            hint="keep only one of these sheets",
            public=f"the workbook has {len(complete_sheets)} sheets with these columns",
        )
    if best is None or not best[4]:
        raise TaskError(f"{path} is empty", public="the table is empty")
    _, sheet, number, names, rows = best
    first = number + 1
    if request.header and not header.is_header(names, columns):
        if len(rows[0]) != len(request.header):
            raise header.wrong_width(path, request.header, len(rows[0]))
        names, number, first = list(request.header), 0, 0
    titles = sum(any(as_text(cell) for cell in row) for row in rows[:number])
    return sheet, names, rows[first:], titles, (starts[sheet][0] + first, starts[sheet][1])
