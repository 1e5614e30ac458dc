"""Conditions of partial indexes. A query must use the same text, because a parameter would not match the index."""

from sqlalchemy import text

UNSUCCESSFUL = text("outcome IN ('failed', 'late', 'missing')")
"""Selects the requests that had no usable reply."""
