"""The defaults of a run file with ``[privacy]``.

A private round is one full-batch gradient step, so the general defaults, which assume an epoch of small steps per
round, barely move the model. The defaults here are filled in when a run file is loaded. A journal stores every one of
these keys, so loading it again changes nothing. ``docs/design/privacy.md`` describes how they were chosen.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Any

from fl.config.overrides import flattened
from fl.config.run_kinds import kind_of
from fl.config.task_specs import spec_of
from fl.errors import ConfigError
from fl.metrics import CLIPPED_LOSS
from fl.tasks import registry

ROUNDS = 100

STEPS = {"linear": (0.05, 1.0), "mlp": (0.025, 4.0), "large": (0.01, 4.0)}
"""By kind of model, FedAdam's ``server_learning_rate`` and ``privacy.clip``, for a ``training.learning_rate`` of 1."""

_STEP_FACTORS = {"fedadam": 1, "fedyogi": 1, "fedadagrad": 4, "fedavgm": 5, "fedavg": 50}
"""The strategies that have defaults, and their step as a multiple of FedAdam's."""

KEYS = ("run.rounds", "strategy", "training.learning_rate", "privacy.clip", "privacy.metric_limits")
"""The tables and keys whose default depends on the rest of the run file."""

STRATEGY_KEYS = ("strategy.name", "strategy.server_learning_rate")
"""Those that are filled into a written ``[strategy]``."""


def resolve(tables: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a run file's tables with the defaults of a private run; the argument is not modified.

    Site-level privacy keeps the general defaults, because its sites train as usual. Malformed tables are returned as
    they are, so that loading them reports the error.
    """
    task, privacy = tables.get("task"), tables.get("privacy")
    run, training = tables.get("run", {}), tables.get("training", {})
    if not (isinstance(task, Mapping) and isinstance(privacy, Mapping)) or privacy.get("protects") == "site":
        return tables
    resolved = dict(tables)
    if spec_of(task).standardises and not task.get("classes"):  # regression has no accuracy
        resolved["privacy"] = privacy = {"metric_limits": {CLIPPED_LOSS: 5.0}, **privacy}
    if not kind_of(tables).has_rounds or task.get("name") in registry.ANALYSES:
        return resolved
    if isinstance(run, Mapping):
        resolved["run"] = {"rounds": ROUNDS, **run}
    strategy = tables.get("strategy", {})
    if not (isinstance(training, Mapping) and isinstance(strategy, Mapping)) or "learning_rate" in training:
        return resolved
    name = str(strategy.get("name", "fedadam"))
    if name not in _STEP_FACTORS:
        return resolved
    step, clip = STEPS[_model_kind(task)]
    step = round(step * _STEP_FACTORS[name], 6)
    if name == "fedavg":  # it has no rate of its own
        resolved["training"] = {"learning_rate": step, **training}
    else:
        resolved["strategy"] = {"name": name, "server_learning_rate": step, **strategy}
        resolved["training"] = {"learning_rate": 1.0, **training}
    resolved["privacy"] = {"clip": clip, **privacy}
    return resolved


def renamed_limits(limits: Mapping[str, float]) -> dict[str, float]:
    """Return ``privacy.metric_limits`` as a new run has them: a loss with a limit is not reported as ``loss``."""
    return {CLIPPED_LOSS if name == "loss" else name: limit for name, limit in limits.items()}


def takes_single_steps(config: Mapping[str, Any]) -> bool:
    """Whether each round of a run is one private full-batch step."""
    return config["privacy"] is not None and config["privacy"].protects != "site" and kind_of(config).has_rounds


def check_complete(strategy: str, present: Collection[str]) -> None:
    """Refuse a resolved file that has neither the tuned defaults nor its own value for each of them."""
    missing = [key for key in ("strategy.name", "training.learning_rate", "privacy.clip") if key not in present]
    if not missing:
        return
    if strategy in _STEP_FACTORS:
        cause = "training.learning_rate is set"
        fix = "leave training.learning_rate out, because a private round needs a much larger rate than a plain one"
    else:
        cause = f"the strategy is {strategy}"
        fix = "leave [strategy] and training.learning_rate out"
    keys = " and ".join(missing)
    raise ConfigError(
        f"[privacy] has no default for {keys}, because {cause}",
        hint=f"{fix}; or set {keys}, and try the file with fl sim run",
        code="missing_key",
        key=missing[0],
    )


def describe(resolved: Mapping[str, Any], written: Mapping[str, Any] | None) -> str | None:
    """Name the defaults that ``[privacy]`` selected, given a loaded run file and the dotted keys that its file has."""
    privacy = resolved.get("privacy")
    if written is None or not privacy or privacy["protects"] == "site" or not kind_of(resolved).has_rounds:
        return None
    keys = ["run.rounds"]
    if "training.learning_rate" not in written:
        keys += ["strategy.name", "strategy.server_learning_rate", "training.learning_rate", "privacy.clip"]
    values = flattened(resolved)
    selected = [f"{key} = {json.dumps(values[key])}" for key in keys if key in values and key not in written]
    return f"[privacy] selected the defaults {', '.join(selected)}" if selected else None


def _model_kind(task: Mapping[str, Any]) -> str:
    """Return the key of ``STEPS`` for a ``[task]`` table. The size of a custom task's model is unknown here."""
    spec = spec_of(task)
    return next((size for size, option, values in spec.other_sizes if task.get(option) in values), spec.model_size)
