"""Group runs that differ only in their seed into variants, and label each by the settings that differ."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from fl.metrics import CLIPPED_LOSS
from fl.report.facts import Place
from fl.report.formatting import NOTHING
from fl.report.settings import FEATURES, features, with_defaults
from simulations.report.trial import PLACES, Trial

IGNORED_KEYS = (
    "run.seed",
    "run.name",
    "evaluation.best_by",
    "evaluation.directions",
    "journal",
    "simulation.engine",
    "simulation.scenario",
    "simulation.sweep",
)
"""Keys and tables that are ignored when runs are grouped."""

SELF_DESCRIBING_KEYS = ("name", "kind")
"""Keys whose values are self-explanatory, so that a label omits the key."""

MAX_LABEL_SETTINGS = 4
"""Number of settings that a label lists even if fewer would make it unique."""


@dataclasses.dataclass(frozen=True, slots=True)
class Stat:
    """A statistic over seeds.

    Attributes:
        mean: The mean over the seeds that have a value. NaN, like the next three fields, if a value is not finite.
        std: The sample standard deviation (divided by n - 1); 0 for a single value.
        low: The minimum.
        high: The maximum.
        count: Number of seeds that have a value.
    """

    mean: float
    std: float
    low: float
    high: float
    count: int

    @classmethod
    def of(cls, values: Iterable[float | None]) -> Stat | None:
        """Summarise the values that are not ``None``. Return ``None`` if there are none.

        Example:
            >>> Stat.of([1.0, None, 3.0])
            Stat(mean=2.0, std=1.4142135623730951, low=1.0, high=3.0, count=2)
        """
        present = [value for value in values if value is not None]
        if not present:
            return None
        if not all(map(math.isfinite, present)):
            return cls(math.nan, math.nan, math.nan, math.nan, len(present))
        std = float(np.std(present, ddof=1)) if len(present) > 1 else 0.0
        return cls(float(np.mean(present)), std, min(present), max(present), len(present))


@dataclasses.dataclass(frozen=True, slots=True)
class Variant:
    """Runs of one configuration with different seeds.

    Attributes:
        label: A unique name.
        trials: One run per seed, sorted by seed.
        settings: This variant's values for the keys that differ between variants; ``None`` where a key is absent.
    """

    label: str
    trials: tuple[Trial, ...]
    settings: Mapping[str, Any]

    @property
    def seeds(self) -> tuple[int, ...]:
        """The seeds of its runs."""
        return tuple(trial.seed for trial in self.trials)


def variants(trials: Sequence[Trial]) -> tuple[Variant, ...]:
    """Group runs by configuration, in order of first appearance."""
    groups: dict[str, list[Trial]] = {}
    configs: dict[str, dict[str, Any]] = {}
    usual_split = next(filter(None, (trial.facts.summary.split_method for trial in trials)), None)
    for trial, tables in zip(trials, with_defaults([trial.facts.config for trial in trials]), strict=True):
        config = features(tables) | dict(_flat(tables))
        # The method in effect, which also depends on the release and the initial model; unknown before round 1.
        method = trial.facts.summary.split_method or config.get("evaluation.split") or usual_split
        # The method includes a holdout, which the keys of [holdout] already describe.
        config["evaluation.split"] = method.partition(" ")[0] if method and tables.get("holdout") else method
        key = json.dumps(config, sort_keys=True)
        groups.setdefault(key, []).append(trial)
        configs[key] = config
    differing = _differing([*configs.values()])
    settings = [{name: configs[key].get(name) for name in differing} for key in groups]
    labels = variant_labels(settings) if differing else [trials[0].facts.run.name] if trials else []
    return tuple(
        Variant(label, tuple(_one_per_seed(group)), setting)
        for label, group, setting in zip(labels, groups.values(), settings, strict=True)
    )


def text_of(value: Any) -> str:
    """Format a setting's value.

    Example:
        >>> text_of(None), text_of(True), text_of(0.1), text_of(1e10), text_of("fedavg"), text_of([1, 2])
        ('–', 'true', '0.1', '1e+10', 'fedavg', '[1, 2]')
    """
    if isinstance(value, float):
        return short if float(short := f"{value:g}") == value else repr(value)
    return NOTHING if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def metrics_of(trials: Sequence[Trial]) -> list[str]:
    """Every metric that any of the runs measured anywhere: accuracy, loss, then by name."""
    found = {name for trial in trials for point in trial.points for place in point.metrics.values() for name in place}
    first = ("accuracy", "loss", CLIPPED_LOSS, "personalised_accuracy", "personalised_loss")
    return sorted(found, key=lambda name: (*(name != other for other in first), name))


def place_of(trials: Sequence[Trial], metric: str) -> Place | None:
    """Return the preferred place at which all runs measured a metric, so that they can be compared.

    Runs that never measured it are ignored.
    """
    known = [trial for trial in trials if any(trial.measures(place, metric) for place in PLACES)]
    return next((place for place in PLACES if known and all(one.measures(place, metric) for one in known)), None)


def _flat(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield dotted keys and values, skipping ignored keys. Lists of tables are keyed by index."""
    for name, value in table.items():
        key = f"{prefix}{name}"
        if key in IGNORED_KEYS:
            continue
        if isinstance(value, list) and any(isinstance(entry, Mapping) for entry in value):
            value = {str(number): entry for number, entry in enumerate(value)}
        if isinstance(value, Mapping):
            yield from _flat(value, f"{key}.")
        else:
            yield key.removeprefix("simulation."), value


def _differing(configs: Sequence[Mapping[str, Any]]) -> list[str]:
    keys = dict.fromkeys(key for config in configs for key in config)
    return [key for key in keys if len({json.dumps(config.get(key)) for config in configs}) > 1]


def _one_per_seed(trials: Iterable[Trial]) -> list[Trial]:
    """Return one run per seed, preferring the one with the most rounds, then the newest.

    Duplicates would understate the variance between seeds.
    """
    by_seed: dict[int, Trial] = {}
    for trial in sorted(trials, key=lambda trial: (len(trial.points), trial.facts.run.started)):
        by_seed[trial.seed] = trial
    return [by_seed[seed] for seed in sorted(by_seed)]


def variant_labels(settings: Sequence[Mapping[str, Any]]) -> list[str]:
    """Name each variant by the settings that differ, so that no effect is credited to one setting of several.

    Options that follow from a strategy's name, or from a feature being on, are left out. Beyond ``MAX_LABEL_SETTINGS``
    settings, a label has only those that are needed to keep it unique, and counts the rest.
    """
    selectors = {key: _selector(key, settings[0]) for key in settings[0]}
    keys = [
        key
        for key, selector in selectors.items()
        if selector is None or _groups(settings, [selector, key]) > _groups(settings, [selector])
    ]
    keys.sort(
        key=lambda key: (_last(key) not in SELF_DESCRIBING_KEYS, any(setting[key] is None for setting in settings))
    )
    chosen = keys[:MAX_LABEL_SETTINGS]
    while _groups(settings, chosen) < _groups(settings, keys):
        chosen.append(max(keys, key=lambda key: _groups(settings, [*chosen, key])))
    more = [f"+{len(keys) - len(chosen)} more"] if len(keys) > len(chosen) else []
    ends = [_short(key) for key in chosen]
    shown = {key: key if ends.count(_short(key)) > 1 else _short(key) for key in chosen}
    return [
        ", ".join(
            [_phrase(key, shown[key], setting[key]) for key in chosen if setting[key] is not None or not selectors[key]]
            + more
        )
        for setting in settings
    ]


def _selector(key: str, differing: Collection[str]) -> str | None:
    """The differing setting that decides whether a key applies: ``strategy.name`` for ``strategy.tau``."""
    if key == "training.metrics" and "evaluation.metrics" in differing:  # a copy of it
        return "evaluation.metrics"
    if key in ("data.optional", "data.training_only") and "data.scale" in differing:
        return "data.scale"
    if _last(key) in SELF_DESCRIBING_KEYS or key == "personalisation.method":
        return None
    if key.startswith("personalisation.") and "personalisation.method" in differing:
        return "personalisation.method"
    parts = key.split(".")
    tables = (".".join(parts[:length]) for length in range(1, len(parts)))
    candidates = (name for table in tables for name in (table, *(f"{table}.{word}" for word in SELF_DESCRIBING_KEYS)))
    return next((name for name in candidates if name in differing), None)


def _groups(settings: Sequence[Mapping[str, Any]], keys: Sequence[str]) -> int:
    """Return the number of distinct value combinations of these keys."""
    return len({json.dumps([setting[key] for key in keys], sort_keys=True) for setting in settings})


def _last(key: str) -> str:
    return key.rpartition(".")[2]


def _short(key: str) -> str:
    """Without its table; ``task.scale.age`` stays ``scale.age``, because the last part is only a column."""
    return key.removeprefix("task.") if key.startswith("task.") else _last(key)


def _phrase(key: str, shown: str, value: Any) -> str:
    if key in FEATURES:
        return key if value else f"no {key}"
    if value is None and key == "personalisation.method":
        return "no personalisation"
    if value is None:
        return f"no {key.partition('.')[0] if _last(key) in SELF_DESCRIBING_KEYS else shown}"
    return (
        text_of(value) if _last(key) in SELF_DESCRIBING_KEYS and isinstance(value, str) else f"{shown} {text_of(value)}"
    )
