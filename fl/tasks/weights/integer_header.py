"""Names, in a model file's header, the float32 arrays that stand for integer or Boolean buffers. Needs no torch.

The centre rounds their mean, so that ``load_state_dict``, which truncates, restores them correctly.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

HEADER = "fedfleet.integers"
"""Key in the header of a model file: the names as a JSON list."""

MAX_EXACT = 1 << 24
"""float32 holds every integer up to this magnitude."""


def as_header(names: object) -> dict[str, str]:
    """Return the header fields for a list of names, which may come from a site; none for anything else."""
    return {HEADER: json.dumps(list(map(str, names)))} if isinstance(names, list) and names else {}


def names_in(metadata: Mapping[str, str]) -> list[str]:
    """Return the names in a header. Sites round the arrays too, so an invalid entry counts as empty."""
    try:
        return list(map(str, json.loads(metadata.get(HEADER, "[]"))))
    except (ValueError, TypeError, RecursionError):
        return []
