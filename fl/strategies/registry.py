"""Creates the strategy that a run file names: a built-in one, or a custom class by its import path."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.config import key_matching, keys_of, load, unknown
from fl.config.key_matching import closest
from fl.errors import ConfigError
from fl.projects import plugins
from fl.strategies.averaging import FedAvg, FedProx
from fl.strategies.base import Strategy
from fl.strategies.coordinatewise import Median, TrimmedMean
from fl.strategies.distances import GeometricMedian, Krum, MultiKrum
from fl.strategies.optimisers import FedAdagrad, FedAdam, FedAvgM, FedYogi
from fl.strategies.scaffold import Scaffold

STRATEGIES: Mapping[str, type[Strategy]] = {
    strategy.name: strategy
    for strategy in (
        FedAvg,
        FedProx,
        FedAvgM,
        FedAdagrad,
        FedAdam,
        FedYogi,
        Scaffold,
        Median,
        TrimmedMean,
        Krum,
        MultiKrum,
        GeometricMedian,
    )
}
"""Every built-in strategy, by name."""


def create(name: str, options: Mapping[str, Any], *, search_path: Path | str | None = None) -> Strategy:
    """Create a strategy from its name and options.

    Args:
        name: One of ``available()``, or ``package.module:Class``.
        options: The other keys of ``[strategy]``.
        search_path: A directory to search first for the module, such as the run file's. It stays on ``sys.path``.

    Raises:
        ConfigError: On an unknown strategy or key, a value out of its range, or a class that cannot be imported or is
            not a complete strategy.

    Examples:
        >>> create("trimmed_mean", {"trimmed_fraction": 0.1})
        TrimmedMean(trimmed_fraction=0.1)
    """
    search_path = None if search_path is None else Path(search_path)
    if ":" in name:
        base: type[Any] = Strategy
        cls: type[Strategy] = plugins.find_class(name, base, "strategy", search_path=search_path, error=ConfigError)
        if cls.needs not in ("mean", "updates"):
            raise ConfigError(f"{name} has needs = {cls.needs!r}", hint='set it to "mean" or "updates"')
        return load(cls, options, table="strategy") if dataclasses.is_dataclass(cls) else _without_options(cls, options)
    if name not in STRATEGIES:
        error = unknown("strategy", name, STRATEGIES)
        if (method := name.lower()) in ("fedbn", "fedper", "ditto", "finetune"):
            raise ConfigError(error.message, hint=f'set personalisation.method = "{method}" instead')
        more = "" if closest(name, STRATEGIES) else "; a custom strategy is written as my_module:MyStrategy"
        raise ConfigError(error.message, hint=f"{error.hint}{more}")
    elsewhere = [key for key in key_matching.SYNONYMS if not key.startswith("strategy.")]
    with key_matching.suggesting(lambda: [*keys_of(STRATEGIES[name], "strategy"), *elsewhere], {}):
        return load(STRATEGIES[name], options, table="strategy")


def _without_options(cls: type[Strategy], options: Mapping[str, Any]) -> Strategy:
    for key in options:
        raise unknown("key", f"strategy.{key}", ())
    try:
        return cls()
    except TypeError as err:
        raise ConfigError(
            f"strategy {cls.__name__}: {err}", hint="make it a dataclass whose fields are options"
        ) from err


def available() -> dict[str, str]:
    """Return a one-line description of each built-in strategy, by name."""
    return {name: (cls.__doc__ or "").split("\n", 1)[0] for name, cls in STRATEGIES.items()}
