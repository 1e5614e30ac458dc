"""Normalise run configurations for comparison, so that an omitted setting equals the same setting at its default."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Any

from fl.config import to_dict
from fl.errors import FLError
from fl.privacy.section import PrivacySection
from fl.runfile import DataSection, RunConfig, SecAggSection, options
from fl.runfile.timeouts import TRAINING_WINDOW_WAIT_S
from fl.strategies import registry as strategies
from fl.tasks import registry as tasks

FEATURES = ("secagg", "privacy")
"""Tables whose presence turns a feature on."""

UNSET: Mapping[str, Mapping[str, Any]] = {
    "data": to_dict(DataSection()),
    "evaluation": {"best_by": "loss"},
    "journal": {"keep_best": False},
    "round": {
        "work": "epochs",
        "count_late": False,
        "encoding": "float32",
        "deadline_grows": False,
    },
}
"""The effective values of keys that a stored configuration omits when they are unset."""

_SELECTED = {
    "data.optional": ("data.scale", True),
    "data.training_only": ("data.scale", True),
    "evaluation.assume_pretrained": ("run.initial_model", True),
    "round.owner_wait_s": ("round.wait_s", TRAINING_WINDOW_WAIT_S),
    "secagg.count_rows": ("secagg", True),
}
"""By key, the setting that gives it a default, and that default."""


def with_defaults(configs: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Fill in the default of each key that one configuration sets and another omits.

    Example:
        >>> with_defaults([{}, {"data": {"scale": "all"}}])
        [{'data': {'scale': 'site'}}, {'data': {'scale': 'all'}}]
    """
    filled = [dict(config) for config in configs]
    for table in (*UNSET, "task", "strategy"):
        # Options of one task or strategy do not apply to another one.
        by_name: dict[str | None, list[dict[str, Any]]] = {}
        for config in filled:
            values = config.get(table, {})
            if isinstance(values, Mapping):  # the run config of a Flower app can have any keys
                by_name.setdefault(None if table in UNSET else str(values.get("name")), []).append(config)
        for group in by_name.values():
            keys = {key for config in group for key in config.get(table, {})}
            for config in group:
                values = config.get(table, {})
                if missing := keys - values.keys():
                    defaults = UNSET.get(table) or _default_options(table, values)
                    config[table] = {**values, **{key: defaults[key] for key in defaults if key in missing}}
    return filled


def follows_from_another(key: str, differing: Mapping[str, Sequence[str]]) -> bool:
    """Whether a setting differs between runs only because another one gave it a default.

    Args:
        key: The setting's dotted key.
        differing: For each setting that differs, each run's value as JSON; empty if the run lacks it.

    Example:
        >>> follows_from_another("secagg.count_rows", {"secagg": ["false", "true"], "secagg.count_rows": ["", "true"]})
        True
    """
    selector, default = _SELECTED.get(key, ("", None))
    if selector not in differing or set(differing[key]) != {"", json.dumps(default)}:
        return False
    pairs = set(zip(differing[selector], differing[key], strict=True))
    return len(pairs) == len(set(differing[selector]))


def features(config: Mapping[str, Any]) -> dict[str, bool]:
    """Return whether each optional feature is on."""
    return {name: config.get(name) not in (None, False) for name in FEATURES}


def default_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the default of each setting that has one, for the task and strategy of a configuration.

    Example:
        >>> default_settings({"task": {"name": "my:Task"}})["secagg"]["profile"]
        'standard'
    """
    defaults = RunConfig(task={"name": "any"}).to_dict()
    defaults |= {"secagg": to_dict(SecAggSection()), "privacy": to_dict(PrivacySection(epsilon=1.0))}
    del defaults["privacy"]["epsilon"]  # it has no default
    for table, unset in UNSET.items():
        defaults[table] = {**unset, **defaults.get(table, {})}
    defaults["strategy"] |= _default_options("strategy", {"name": config.get("strategy", {}).get("name")})
    del defaults["task"]  # it has no default, and a stored configuration has only the options that were set
    return defaults


def _default_options(table: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a built-in task's or strategy's options with defaults. Custom code is never imported for a report."""
    name = str(values.get("name"))
    try:
        if table == "task" and name in tasks.BUILT_IN:
            instance: Any = tasks.create(name, options(values))
        elif table == "strategy" and name in strategies.STRATEGIES:
            instance = strategies.create(name, options(values))
        else:
            return {}
    except FLError:  # written by another release
        return {}
    defaults: dict[str, Any] = (
        json.loads(json.dumps(to_dict(instance), default=str)) if dataclasses.is_dataclass(instance) else {}
    )
    return defaults
