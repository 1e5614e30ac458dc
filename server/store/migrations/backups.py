"""What a backup must respect if it holds the store of an earlier release, which has to restore it after going back."""

from __future__ import annotations

from typing import Any

_LAST_REVISION_OF_0_1 = "0005"


def format_for(revision: str, wanted: int) -> int:
    """Return the format to state. Release 0.1.0 refuses format 2, but unpacks the ``runs/`` of a format 1 backup."""
    return 1 if revision <= _LAST_REVISION_OF_0_1 else wanted


def completed(facts: dict[str, Any]) -> dict[str, Any]:
    """Return a backup's metadata with the keys that earlier releases did not write.

    Their ``unfinished`` looks like ``all`` here, and only the archive's members show the difference.
    """
    includes_journals = facts.get("includes_journals", int(facts["format"]) > 1)
    defaults = {
        "includes_journals": includes_journals,
        "selection": "all" if includes_journals else "none",
        "started_s": facts["at_s"],
        "state_directory": "",
    }
    return defaults | facts
