"""What a backup must respect if it holds the store of an earlier release, which has to restore it after going back."""

from __future__ import annotations

from typing import Any

_LAST_REVISION_OF_0_1 = "0005"


def format_for(revision: str, wanted: int) -> int:
    """Return the format to state. Release 0.1.0 refuses format 2, but unpacks the ``runs/`` of a format 1 backup."""
    return 1 if revision <= _LAST_REVISION_OF_0_1 else wanted


def completed(facts: dict[str, Any]) -> dict[str, Any]:
    """Return a backup's metadata with ``includes_journals``, for which earlier releases stated only the format."""
    return {"includes_journals": int(facts["format"]) > 1, **facts}
