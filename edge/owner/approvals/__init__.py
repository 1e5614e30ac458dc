"""Study approval at a site: what the policy does not cover waits until the owner approves or rejects it.

``scope`` defines what an approval is bound to, ``store`` keeps studies and decisions, ``gate`` checks each request,
``states`` derives each study's state today, and ``review`` and ``decisions`` are the owner's side. The names here are
imported lazily, so that ``fl`` starts quickly.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from edge.owner.approvals.gate import decide, keep_for_review
    from edge.owner.approvals.store import Entry, pending

__all__ = ["Entry", "decide", "keep_for_review", "pending"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = "store" if name in ("Entry", "pending") else "gate"
    return getattr(importlib.import_module(f"{__name__}.{module}"), name)
