"""Matches what a user wrote to the keys of a file: converts American spellings, and finds the hint for a wrong key."""

import contextlib
import difflib
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from fl.config.spelling import british
from fl.errors import ConfigError
from fl.system.error_details import (
    UnknownKey,
    detail_of,
    with_detail,
)

Keys = Mapping[str, Collection[object]]
"""By dotted key, its enumerated values and the classes of its sub-tables. Empty if the value is the user's own."""

SYNONYMS = {
    "run.rounds": "round num_rounds n_rounds num_server_rounds server_rounds global_rounds",
    "run.seed": "random_seed random_state manual_seed",
    "training.epochs": "local_epochs num_epochs n_epochs max_epochs num_local_epochs",
    "training.batch_size": "bs batch local_batch_size train_batch_size",
    "training.learning_rate": "lr client_lr local_lr client_learning_rate eta_l",
    "training.optimiser": "optim opt",
    "training.max_batches": "local_steps max_steps steps_per_epoch limit_train_batches",
    "training.max_gradient_norm": "max_norm max_grad_norm clip_norm clip_grad_norm grad_clip gradient_clip_val",
    "training.proximal_mu": "mu",
    "strategy.server_learning_rate": "eta server_lr lr learning_rate",
    "round.cohort": "fraction_fit fraction_train clients_per_round sites_per_round cohort_size",
    "round.quorum": "min_fit_clients min_train_nodes",
    "round.min_online": "min_available_clients min_available_nodes min_clients",
    "round.deadline_s": "timeout timeout_s round_timeout",
    "evaluation.cohort": "fraction_evaluate fraction_eval",
    "holdout.fraction": "test_size test_fraction val_ratio validation_split",
    "privacy.epsilon": "eps target_epsilon noise_multiplier",
    "privacy.clip": "clipping_norm clip_norm max_grad_norm",
    "secagg": "secure_aggregation secure secaggplus sec_agg",
    "privacy": "dp differential_privacy dp_sgd",
    "population.sites": "clients num_clients n_clients num_sites num_nodes num_supernodes num_partitions",
}
"""By key of a run file, its names in Flower, PyTorch and other libraries. They are suggested, never accepted."""

_INTERNAL = re.compile(r"(training\.(metrics|pers\w+)|\w+\.(\w+_grows|axes)|simulation|measure|config|defaulted)\b")


def respelled(value: Any, keys: Keys, key: str = "") -> Any:
    """Return the value of ``key``, by default a whole file, spelt as in ``keys``. Refuse two spellings of one key."""
    if key and not keys.get(key):
        return value
    if isinstance(value, list | tuple):
        return type(value)(respelled(item, keys, key) for item in value)
    if not isinstance(value, Mapping):
        return british(value) if isinstance(value, str) and british(value) in keys.get(key, ()) else value
    prefix, written = key and f"{key}.", dict[Any, Any]()
    for name in value:
        own = british(name) if f"{prefix}{name}" not in keys and prefix + british(str(name)) in keys else name
        if written.setdefault(own, name) != name:
            message = f"{prefix}{written[own]} and {prefix}{name} are two spellings of one key"
            raise ConfigError(message, hint="remove one of them", code="duplicate", key=prefix + own)
    return {own: respelled(value[name], keys, f"{prefix}{own}") for own, name in written.items()}


def closest(name: str, known: Iterable[str]) -> str | None:
    """Return the known name that differs by a typo, or else by whole words; ``None`` if none is similar."""
    name, lower = british(name.lower()), {british(other.lower()): other for other in known}
    words = {other: set(re.split(r"[-_]", other)) - {"s"} for other in (name, *lower)}
    related = [other for other in lower if words[name] <= words[other] or words[other] <= words[name]]
    close = difflib.get_close_matches(name, lower, 1, 0.65 if len(name) < 4 else 0.75)
    return next((lower[other] for other in close or difflib.get_close_matches(name, related, 1, 0.4)), None)


def unknown_key(key: str, table: str, names: Mapping[str, str], *, code: str = "unknown_key") -> ConfigError:
    """Return the error for a key. ``names`` maps each field of its table to the documented key."""
    prefix = table and f"{table}."
    known = {it: prefix + own for name, own in names.items() for it in (name, own) if not _INTERNAL.match(prefix + own)}
    listed = ", ".join(sorted(set(known.values()))) or "none"
    hint = f"did you mean {known[close]}?" if (close := closest(key, known)) else f"known: {listed}"
    error = ConfigError(f"unknown key {prefix}{key}", hint=hint, code=code, key=prefix + key)
    return with_detail(error, UnknownKey(is_misspelt=bool(close)))


@contextlib.contextmanager
def suggesting(keys: Callable[[], Iterable[str]], tables: Mapping[str, Any]) -> Iterator[None]:
    """Give an unknown key a better hint than similarity: a synonym, or the same name in another table of ``keys``."""
    try:
        yield
    except ConfigError as err:
        unknown = detail_of(err, UnknownKey)
        is_table = isinstance(tables.get(err.key or ""), Mapping | list)
        if err.key and unknown and not (is_table and unknown.is_misspelt):
            ends = {key: key.rpartition(".")[2] for key in keys() if key != err.key and not _INTERNAL.match(key)}
            table, _, name = british(re.sub(r"\[\d+\]", "", err.key).lower().replace("-", "_")).rpartition(".")
            usual = [it for it, names in SYNONYMS.items() if it in ends and name in (ends[it], *names.split())]
            here = [it for end in (name, *map(ends.get, usual)) if (it := f"{table}.{end}") in ends]
            if found := here[:1] or usual[:1] or [it for it in ends if ends[it] == name][:3]:
                err.hint = f"did you mean {' or '.join(found)}?"
                if table and found == ["version"]:
                    err.hint = "move it to the top of the file, before the first table"
        raise
