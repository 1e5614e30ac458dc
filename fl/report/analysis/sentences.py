"""The sentences on an analysis's options, which a paper's methods and an owner's review share."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping

_OPTIONS = {
    "entry": "Follow-up began/begins at {} (left truncation).",
    "strata": "The baseline hazard was/is also stratified by {}.",
    "weights": "Rows were/are weighted by {}.",
    "trials": "The outcome was/is the number of events out of {}.",
    "offset": "The offset was/is {}.",
    "exposure": "The logarithm of {} was/is an offset.",
    "site_effects": "Each site had/has its own intercept.",
    "firth": "Estimates were/are corrected for bias with Firth's method.",
    "ridge": "The standardised coefficients had/have a ridge penalty of {}.",
    "subgroups": "The model was/is also fitted in subgroups by {}, whose effects were/are compared with Wald tests.",
    "not_estimable": "The effects in subgroups by {} were not estimable, because a subgroup had too few data.",
    "by_site": "The effect of {} was/is also estimated for each site, which revealed/reveals the sites' own "
    "aggregates.",
}
"""The sentence for each key that is set, with verbs as ``past/present``. One without a present describes a result."""

_VERB = re.compile(r"(\w+)/(\w+)")


def option_sentences(
    task: Mapping[str, object], name: Callable[[object], str], *, is_planned: bool = False
) -> Iterator[str]:
    """Yield a sentence for each option of a ``[task]`` table; ``name`` converts its value to text."""
    for key, template in _OPTIONS.items():
        sentence, has_present = _VERB.subn(r"\2" if is_planned else r"\1", template)
        if task.get(key) and (has_present or not is_planned):
            yield sentence.format(name(task[key]))


def listed(value: object) -> list[str]:
    """Return a setting that has no value, one or several as a list."""
    if isinstance(value, list | tuple):
        return [str(part) for part in value]
    return [str(value)] if value else []


def joined(texts: Iterable[str]) -> str:
    """Join with commas and "and". A condition with "or" gets parentheses."""
    *first, last = [f"({text})" if "|" in text else text for text in texts] or [""]
    return f"{', '.join(first)} and {last}" if first else last
