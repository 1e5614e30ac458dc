"""Conditions of partial indexes. A query must use the same text, because a parameter would not match the index."""

from sqlalchemy import text

UNSUCCESSFUL = text("outcome IN ('failed', 'late', 'missing')")
"""Selects the requests that had no usable reply."""

TAGGED = text("tags <> '[]'")
"""Selects the runs that have a tag."""

WITH_DIRECTIONS = text("""replace(config, '"directions": {', '') <> config""")
"""Selects the runs whose run file may declare the directions of metrics."""
