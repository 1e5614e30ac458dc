"""Parses a ``[sweep]`` table and enumerates its grid, for ``fl sim sweep`` and ``fl run sweep``.

::

    [sweep]
    seeds = [1, 2, 3]
    "training.learning_rate" = [0.01, 0.1]
    "devices.0.speed" = [1.0, 4.0]
    strategy = [{ name = "fedavg" }, { name = "fedadam", server_learning_rate = 0.03 }]

Keys are dotted, with an index for an array of tables. A value given for a whole table replaces that table.
"""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fl.config import check_range
from fl.errors import ConfigError

SEEDS = "seeds"
SEED_KEY = "run.seed"


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    """One point of a sweep.

    Attributes:
        label: The settings as a string that is safe in file names; empty without axes.
        settings: The value of each axis, by its key.
        seed: The run's seed; ``None`` keeps the scenario's seed.
    """

    label: str
    settings: Mapping[str, Any]
    seed: int | None

    @property
    def name(self) -> str:
        """The label plus the seed, which is unique within the sweep."""
        return "_".join(filter(None, [self.label, "" if self.seed is None else f"seed-{self.seed}"]))


@dataclasses.dataclass(frozen=True, slots=True)
class Sweep:
    """The ``[sweep]`` table: a grid of hyperparameters and seeds."""

    seeds: tuple[int, ...] = ()
    """Seeds to run each combination with. Defaults to the seed in ``[run]``."""

    axes: Mapping[str, tuple[Any, ...]] = dataclasses.field(default_factory=dict)
    """The values to try for each dotted key."""

    @classmethod
    def from_dict(cls, table: Mapping[str, Any]) -> Sweep:
        """Load the table. Dotted keys such as ``training.learning_rate = […]`` may be quoted or not.

        Raises:
            ConfigError: If an axis is not a list, is empty, or has duplicate values.
        """
        axes = dict(_flat(table))
        seeds = axes.pop(SEEDS, ())
        if SEED_KEY in axes:
            raise ConfigError(f"sweep.{SEED_KEY} is the same as sweep.{SEEDS}", hint=f"{SEEDS} = {axes[SEED_KEY]}")
        for key, values in {**axes, **({SEEDS: seeds} if SEEDS in table else {})}.items():
            _check_axis(key, values)
        for seed in seeds:
            if not isinstance(seed, int) or isinstance(seed, bool):
                raise ConfigError(f"sweep.{SEEDS} has {seed!r}, must be integers")
            check_range(f"sweep.{SEEDS}", seed, at_least=0)
        return cls(tuple(seeds), {key: tuple(values) for key, values in axes.items()})

    def to_dict(self) -> dict[str, Any]:
        """Return plain data that ``from_dict`` converts back to the same object."""
        seeds = {SEEDS: list(self.seeds)} if self.seeds else {}
        return {**seeds, **{key: list(values) for key, values in self.axes.items()}}

    def __bool__(self) -> bool:
        return bool(self.seeds or self.axes)

    def points(self) -> Iterator[Point]:
        """Yield the Cartesian product of the axes, with every seed for each point. The last axis varies fastest."""
        names = _short_names(list(self.axes))
        for chosen in itertools.product(*(enumerate(values) for values in self.axes.values())):
            settings = {key: value for key, (_, value) in zip(self.axes, chosen, strict=True)}
            label = "_".join(
                f"{names[key]}-{_slug(value, place, values)}"
                for (key, values), (place, value) in zip(self.axes.items(), chosen, strict=True)
            )
            for seed in self.seeds or (None,):
                yield Point(label, settings, seed)


def parse_seeds(text: str) -> list[int]:
    """Parse the value of ``--seeds``.

    Raises:
        ConfigError: If it is not a list of integers and ranges.

    Example:
        >>> parse_seeds("1-3,7")
        [1, 2, 3, 7]
    """
    found: list[int] = []
    for piece in text.split(","):
        match = re.fullmatch(r"\s*(\d+)(?:-(\d+))?\s*", piece)
        if match is None or int(match[1]) > int(match[2] or match[1]):
            raise ConfigError(f"cannot read the seeds {text!r}", hint="--seeds 1,2,3 or --seeds 1-10")
        found += range(int(match[1]), int(match[2] or match[1]) + 1)
    return found


def _flat(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _check_axis(key: str, values: Any) -> None:
    if not isinstance(values, (list, tuple)):
        raise ConfigError(f"sweep.{key} is {values!r}, must be a list of values", hint=f'"{key}" = [{values!r}]')
    if not values:
        raise ConfigError(f"sweep.{key} is empty", hint="give it at least one value, or remove it")
    for value in values:
        if sum(value == other and type(value) is type(other) for other in values) > 1:
            raise ConfigError(f"sweep.{key} has {value!r} twice")


def _short_names(keys: Sequence[str]) -> dict[str, str]:
    """Return the last component of each key, or the whole key where that would be ambiguous."""
    ends = Counter(key.rpartition(".")[2] for key in keys)
    return {key: end if ends[end := key.rpartition(".")[2]] == 1 else key for key in keys}


def _slug(value: Any, place: int, values: Sequence[Any]) -> str:
    """Return a value in a form that is safe in file names, with its index appended if that is ambiguous."""
    slugs = [_safe_text(other) for other in values]
    return slugs[place] if slugs[place] and slugs.count(slugs[place]) == 1 else f"{slugs[place] or 'value'}-{place}"


def _safe_text(value: Any) -> str:
    if isinstance(value, Mapping):
        value = value.get("name", value.get("kind", ""))
    if isinstance(value, bool):
        value = str(value).lower()
    if isinstance(value, (list, tuple)):
        value = "-".join(map(_safe_text, value))
    return re.sub(r"[^A-Za-z0-9.]+", "-", str(value)).strip("-.")
