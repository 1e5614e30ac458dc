"""Divides the sums behind metrics and class counts into the parts whose ``fl.protocol.contributors`` are counted."""

from __future__ import annotations

import dataclasses
import functools
import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from fl.metrics import pooled, requested_name
from fl.metrics.diagnostic import CURVE, MATRIX
from fl.protocol import contributors
from fl.protocol.contributors import Key, Part, Verdict
from fl.secagg import clipping_flags
from fl.secagg.sidevector import COUNT, EVALUATION, RATIO, SUM, WITHHELD, SideSum

ROWS = "evaluation rows"
CLASSES = "class counts"
TRAINING = "training "
"""The prefix of a training metric's part. An evaluation metric that is a mean or a ratio names its own."""
CONFUSION, _SCORES, _OUTPUTS = "confusion counts", "score histograms", "model outputs"
_ERRORS, _RISKS = "squared errors", "errors of risks"
_USERS: Mapping[str, Collection[str]] = {
    CONFUSION: pooled.NEED_COUNTS,
    _SCORES: pooled.NEED_HISTOGRAMS,
    _ERRORS: pooled.REGRESSION_METRICS,
    _RISKS: ("brier",),
}
"""The pooled metrics that are computed from each part."""
_PART_OF = {
    **dict.fromkeys((pooled.MERGED, pooled.MERGED_PEOPLE, pooled.TIED, pooled.UNEQUAL), _SCORES),
    **dict.fromkeys(("examples", "error2", "target", "target2"), _ERRORS),
    **dict.fromkeys((pooled.RISKS, pooled.RISK_ERROR2), _RISKS),
}

FAILED, IDLE = "evaluation failed", "idle"
_OF_SITES = re.compile(r".*/(sites|not_finite|site_mean|of_batches)", re.DOTALL)
_UNCOUNTED = {
    pooled.BAD,
    pooled.OUTPUTS,
    pooled.OWN_SCORES,
    FAILED,
    IDLE,
    WITHHELD.removeprefix(COUNT),
    *pooled.SUPPRESSION_SUMS,
}
"""With the previous pattern, the sums that count sites or describe the model, and so belong to no part."""
_OF_CLASS = re.compile(r"(hit|there|said|cell|of|not|model|class)(\d+)(\.\d+)?")

_TALLY = COUNT + "contributors "


def of_sums(keys: Mapping[str, Sequence[Key]]) -> list[Part[Key]]:
    """Return the parts of a masked sum, given the positions or names under which it has each sum."""
    spans: dict[str, list[Key]] = defaultdict(list)
    groups: dict[str, dict[str, list[Key]]] = defaultdict(lambda: defaultdict(list))
    for name, own_keys in keys.items():
        if (name in _UNCOUNTED and name not in _PART_OF) or _OF_SITES.fullmatch(name):
            continue
        part, group = _place(name)
        spans[part] += own_keys
        if group:
            groups[part][group] += own_keys
    # Where the number of classes is unknown, the layout has classes that no model has. They need no opening.
    for label, group_keys in groups.get(CONFUSION, {}).items():
        group_keys += (key for size in range(2, int(label) + 1) for key in keys.get(f"model{size}", ()))
    return [Part(name, span, [*groups[name].values()] or [span]) for name, span in spans.items()]


def _place(name: str) -> tuple[str, str]:
    """Return a sum's part, and its group if the sum shows that a site contributes."""
    if found := _OF_CLASS.fullmatch(name):
        kind, label = found[1], found[2]
        if kind in ("of", "not"):
            return _SCORES, kind + label
        if kind == "class":
            return CLASSES, label
        return (_OUTPUTS, "") if kind == "model" else (CONFUSION, label if kind == "there" else "")
    if name in _PART_OF:
        return _PART_OF[name], ""
    metric, _, side = name.rpartition("/")
    return (metric, side if side == "below" else "") if side in ("above", "below") else (name, "")


def causes(
    metrics: Mapping[str, float], undefined: Collection[str], listed: Collection[str], absent: Mapping[str, str]
) -> dict[str, str]:
    """Return the cause of each of an evaluation's metrics, and of the ``listed`` tables, that needs an absent part.

    A metric that is not finite at some site keeps that fault instead.
    """
    names = [name for name, value in metrics.items() if math.isfinite(value) or name in undefined]
    names += (name for name in listed if name in (MATRIX, CURVE) or ROWS in absent)
    found = {}
    for name in names:
        own_name = requested_name(name)
        parts = [own_name]
        if own_name in listed:
            parts += [ROWS, *(part for part, users in _USERS.items() if own_name in users)]
        if own_causes := [absent[part] for part in parts if part in absent]:
            found[name] = min(own_causes, key=contributors.CAUSES.index)
    return found


@functools.lru_cache(maxsize=4)
def of_side(names: tuple[str, ...]) -> list[Part[str]]:
    """Return the parts of a side vector with these names."""
    keys = {}
    for name in names:
        if name.startswith(RATIO + EVALUATION):
            keys[f"{name.removeprefix(RATIO + EVALUATION)}/below"] = [name]
        elif name.startswith(RATIO):
            keys[f"{TRAINING}{name.removeprefix(RATIO)}/below"] = [name]
        elif not name.startswith((_TALLY, clipping_flags.PREFIX)):
            keys[name.removeprefix(COUNT).removeprefix(SUM + EVALUATION)] = [name]
    return of_sums(keys)


def with_tally(names: tuple[str, ...]) -> tuple[str, ...]:
    """Append the names of the tally to those of a side vector."""
    return *names, *(f"{_TALLY}{place}" for place in range(contributors.tally_size(of_side(names))))


def tally_names(names: Iterable[str]) -> list[str]:
    """Return the names of a side vector's tally; none if it counts no contributors."""
    return [name for name in names if name.startswith(_TALLY)]


def read_side(
    names: tuple[str, ...], side: SideSum, sites: Sequence[str], tokens: Mapping[str, str]
) -> tuple[SideSum, Verdict[str]]:
    """Return a side vector's sum without its tally and its concealed parts, and the verdict on it."""
    tally = tally_names(names)
    counts = (int(side.totals.get(name, 0)) for name in tally)
    verdict = contributors.judge(of_side(names) if tally else (), counts, sites, tokens)
    removed = {*tally, *verdict.concealed}
    # That a site's value is not finite is never concealed.
    totals = {name: value for name, value in side.totals.items() if name not in removed or math.isnan(value)}
    metrics = {
        name: value
        for name, value in side.metrics.items()
        if removed.isdisjoint((name, RATIO + name)) or math.isnan(value)
    }
    return dataclasses.replace(side, metrics=metrics, totals=totals), verdict
