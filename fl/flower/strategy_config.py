"""Translates the ``ConfigRecord`` that a Flower strategy sends into overrides of a run file's ``[training]``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message

from fl.config import load, to_dict
from fl.errors import ConfigError
from fl.tasks.interface.training import TrainingConfig

KEYS = {
    "lr": "learning_rate",
    "learning_rate": "learning_rate",
    "epochs": "epochs",
    "local_epochs": "epochs",
    "batch_size": "batch_size",
    "momentum": "momentum",
    "weight_decay": "weight_decay",
    "optimizer": "optimiser",
    "optimiser": "optimiser",
    "proximal_mu": "proximal_mu",
    "max_batches": "max_batches",
    "max_gradient_norm": "max_gradient_norm",
}
"""Maps the usual keys of Flower apps to those of ``[training]``. Each may be spelt with ``-`` instead of ``_``."""
SERVER_ROUND = "server-round"
"""Flower's strategies always set this key. Every request has its round anyway."""
_USE_AN_APP = "run the strategy in a Flower app, whose ClientApp can read it"

Report = Callable[[str, str], None]
"""Receives what ``configure_train`` does, in the same words in every round, and a hint."""


def initial_config(training: TrainingConfig) -> ConfigRecord:
    """Return the ``train_config`` for a strategy: the run's settings, so that it can read and scale them."""
    values = {key: getattr(training, name) for key, name in KEYS.items() if getattr(training, name) is not None}
    return ConfigRecord({spelling: value for key, value in values.items() for spelling in (key, key.replace("_", "-"))})


def overrides_in(
    messages: Sequence[Message],
    model: ArrayRecord,
    training: TrainingConfig,
    *,
    warn: Report,
    refuse: Report,
) -> dict[str, Any]:
    """Return the keys of ``[training]`` that a strategy's messages change, to one valid value for all sites.

    Anything else is left out. It is passed to ``refuse`` if the sites would then train differently than the strategy
    asks, and otherwise to ``warn``.
    """
    found = [_changes(message, model, training, warn, refuse) for message in messages]
    overrides: dict[str, Any] = {}
    for name in dict.fromkeys(name for changes in found for name in changes):
        values = found[0].get(name, [])
        if any(changes.get(name) != values for changes in found):
            refuse(f"sends each site another configuration of {name}", _USE_AN_APP)
        elif len(values) > 1:
            refuse(f"sets training.{name} to two values, under two names", "set only one of them")
        else:
            overrides[name] = values[0]
    if _is_valid(overrides, training):  # some values are valid only together
        return overrides
    valid: dict[str, Any] = {}
    for name, value in overrides.items():
        if _is_valid({**valid, name: value}, training):
            valid[name] = value
        else:
            refuse(f"sets training.{name} to an invalid value", "keep it within that key's range in every round")
    return valid


def check_overrides(overrides: Mapping[str, Any], training: TrainingConfig) -> None:
    """Raise ``ConfigError`` unless every site would accept these overrides."""
    load(TrainingConfig, {**to_dict(training), **overrides}, table="training")


def _is_valid(overrides: Mapping[str, Any], training: TrainingConfig) -> bool:
    try:
        check_overrides(overrides, training)
    except ConfigError:
        return False
    return True


def _changes(
    message: Message, model: ArrayRecord, training: TrainingConfig, warn: Report, refuse: Report
) -> dict[str, list[Any]]:
    """Return the new values that a message has for each key of ``[training]``, under any of its names."""
    content = message.content
    own = next((key for key, arrays in content.array_records.items() if _is_same(arrays, model)), None)
    for key in (*content.array_records, *content.metric_records):
        if key != own:
            report = refuse if key in content.array_records else warn
            report(f"sends records other than the model and a ConfigRecord ({key[:80]!r})", _USE_AN_APP)
    changes: dict[str, list[Any]] = {}
    for record in content.config_records.values():
        for key, value in record.items():
            name = KEYS.get(key.replace("-", "_"))
            if name is None and key != SERVER_ROUND:
                warn(f"sets {key[:80]!r}, which no task receives", _USE_AN_APP)
            if name and value != getattr(training, name) and value not in changes.setdefault(name, []):
                changes[name].append(value)
    return changes


def _is_same(arrays: ArrayRecord, model: ArrayRecord) -> bool:
    return list(arrays) == list(model) and all(arrays[name].data == model[name].data for name in model)
