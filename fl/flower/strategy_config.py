"""Translates the ``ConfigRecord`` that a Flower strategy sends into overrides of a run file's ``[training]``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message

from fl.config import load, to_dict
from fl.errors import ConfigError
from fl.tasks.training import TrainingConfig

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


def initial_config(training: TrainingConfig) -> ConfigRecord:
    """Return the ``train_config`` for a strategy: the run's settings, so that it can read and scale them."""
    values = {key: getattr(training, name) for key, name in KEYS.items() if getattr(training, name) is not None}
    return ConfigRecord({spelling: value for key, value in values.items() for spelling in (key, key.replace("_", "-"))})


def overrides_in(messages: Sequence[Message], model: ArrayRecord, training: TrainingConfig) -> dict[str, Any]:
    """Return the keys of ``[training]`` that a strategy's messages change.

    Raises:
        ConfigError: If the messages contain anything that would not reach the task.
    """
    found = [_overrides(message, model, training) for message in messages]
    if any(overrides != found[0] for overrides in found):
        raise ConfigError("configure_train sends each site another configuration", hint=_USE_AN_APP)
    return found[0] if found else {}


def check_overrides(overrides: Mapping[str, Any], training: TrainingConfig) -> None:
    """Raise ``ConfigError`` unless every site would accept these overrides."""
    load(TrainingConfig, {**to_dict(training), **overrides}, table="training")


def _overrides(message: Message, model: ArrayRecord, training: TrainingConfig) -> dict[str, Any]:
    content = message.content
    if content.metric_records or not all(_is_same(arrays, model) for arrays in content.array_records.values()):
        raise ConfigError("configure_train sends records other than the model and a ConfigRecord", hint=_USE_AN_APP)
    overrides: dict[str, Any] = {}
    for record in content.config_records.values():
        for key, value in record.items():
            name = KEYS.get(key.replace("-", "_"))
            if name is None and key != SERVER_ROUND:
                known = ", ".join(dict.fromkeys(KEYS.values()))
                raise ConfigError(
                    f"configure_train sets {key[:80]!r}, which no task receives",
                    hint=f"a run file's strategy can set {known}; otherwise {_USE_AN_APP}",
                )
            if name and value != getattr(training, name) and overrides.setdefault(name, value) != value:
                raise ConfigError(f"configure_train sets training.{name} to two values, under two names")
    check_overrides(overrides, training)
    return overrides


def _is_same(arrays: ArrayRecord, model: ArrayRecord) -> bool:
    return list(arrays) == list(model) and all(arrays[name].data == model[name].data for name in model)
