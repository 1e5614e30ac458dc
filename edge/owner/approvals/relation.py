"""Reduces a scope to the parts by which studies are related, so that a small edit does not escape a decision."""

from __future__ import annotations

import dataclasses
import functools
import unicodedata

from edge.owner.approvals.scope import Scope


@functools.lru_cache(maxsize=1024)
def purpose_key(purpose: str) -> str:
    """Return a purpose without case, spacing and punctuation."""
    return "".join(filter(str.isalnum, unicodedata.normalize("NFKC", purpose).casefold()))


def has_same_purpose(first: Scope, second: Scope) -> bool:
    """Whether one project states the same purpose twice. An empty purpose relates nothing."""
    key = purpose_key(first.purpose)
    return bool(key) and first.project == second.project and key == purpose_key(second.purpose)


def has_same_task(first: Scope, second: Scope) -> bool:
    """Whether the code and the settings are equal, apart from the values of classes and categories."""
    if (first.kind, first.app, first.columns) != (second.kind, second.app, second.columns):
        return False
    twin = dataclasses.replace(first, settings=second.settings)
    return twin.family == first.family
