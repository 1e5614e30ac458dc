"""The defaults of a run file with ``[privacy]``.

A private round is one full-batch gradient step, so the general defaults, which assume an epoch of small steps per
round, barely move the model. The defaults here are filled in when a run file is loaded. A journal stores every one of
these keys, so loading it again changes nothing. ``docs/design/privacy.md`` describes how they were chosen.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from fl.config._run_kinds import kind_of
from fl.config._task_specs import spec_of
from fl.config.overrides import flattened
from fl.tasks import registry

ROUNDS = 100

STEPS = {"linear": (0.05, 1.0), "mlp": (0.025, 4.0), "large": (0.01, 4.0)}
"""By kind of model, FedAdam's ``server_learning_rate`` and ``privacy.clip``, for a ``training.learning_rate`` of 1.

They were tuned together, so they apply only to a run file that sets neither a strategy nor a learning rate.
"""

KEYS = ("run.rounds", "strategy", "training.learning_rate", "privacy.clip", "privacy.metric_limits")
"""The tables and keys whose default depends on the rest of the run file."""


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
        resolved["privacy"] = privacy = {"metric_limits": {"loss": 5.0}, **privacy}
    if not kind_of(tables).has_rounds or task.get("name") in registry.ANALYSES:
        return resolved
    if isinstance(run, Mapping):
        resolved["run"] = {"rounds": ROUNDS, **run}
    if isinstance(training, Mapping) and "learning_rate" not in training and "strategy" not in tables:
        server_learning_rate, clip = STEPS[_model_kind(task)]
        resolved["strategy"] = {"name": "fedadam", "server_learning_rate": server_learning_rate}
        resolved["training"] = {"learning_rate": 1.0, **training}
        resolved["privacy"] = {"clip": clip, **privacy}
    return resolved


def _describe(resolved: Mapping[str, Any], written: Mapping[str, Any] | None) -> str | None:
    """Name the defaults that ``[privacy]`` selected, given a loaded run file and the dotted keys that its file has."""
    privacy = resolved.get("privacy")
    if written is None or not privacy or privacy["protects"] == "site" or not kind_of(resolved).has_rounds:
        return None
    keys = ["run.rounds"]
    if not written.keys() & {"strategy.name", "training.learning_rate"}:
        keys += ["strategy.name", "strategy.server_learning_rate", "training.learning_rate", "privacy.clip"]
    values = flattened(resolved)
    selected = [f"{key} = {json.dumps(values[key])}" for key in keys if key in values and key not in written]
    return f"[privacy] selected the defaults {', '.join(selected)}" if selected else None


def _model_kind(task: Mapping[str, Any]) -> str:
    """Return the key of ``STEPS`` for a ``[task]`` table. The size of a custom task's model is unknown here."""
    spec = spec_of(task)
    return next((size for size, option, values in spec.other_sizes if task.get(option) in values), spec.model_size)
