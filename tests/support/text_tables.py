"""Writes the same rows of texts in each table format."""

import csv
import json


def write_rows(path, rows):
    """Write dictionaries in the format of the suffix. A CSV file holds lists as JSON."""
    if path.suffix == ".jsonl":
        path.write_text("\n".join(map(json.dumps, rows)))
    elif path.suffix == ".json":
        path.write_text(json.dumps(rows))
    elif path.suffix == ".csv":
        cells = [[json.dumps(cell) if isinstance(cell, list) else cell for cell in row.values()] for row in rows]
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([rows[0], *cells])
    elif path.suffix == ".xlsx":
        from tests.support.workbooks import write_workbook

        write_workbook(path, texts=[list(rows[0]), *(list(row.values()) for row in rows)])
    elif path.suffix == ".sav":
        import pandas as pd
        import pyreadstat

        pyreadstat.write_sav(pd.DataFrame(rows), str(path))
    else:
        import pyarrow as pa
        from pyarrow import parquet

        parquet.write_table(pa.Table.from_pylist(rows), path)
    return path
