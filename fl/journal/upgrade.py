"""Translates what earlier releases wrote into a journal and its ``config.json``. No other module knows those formats.

A journal is never rewritten, because its lines form a hash chain that starts with the digest of ``config.json``.
Everything here therefore runs on reading, after that digest has been checked.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.metrics import direction_of

POSITION_FINGERPRINT = "older-release"
"""In a journal or a lineage: the fingerprint of a site of 0.1.0, which split by position in every run."""

_MODEL_OF_CENTRE = re.compile(r"(/[^\0]*)/(models/\d+\.safetensors|runs/[^/]+/(?:rounds/\d+|files)/[^\0]+)")
_PINNED = "/."
"""A prefix that does not change the meaning of an absolute path, and that no earlier release wrote."""
_MOVED_MODULES = {"fl.flower.apps.snapshots": "fl.flower.apps.resume.snapshots"}
_LOWER_IS_BETTER = re.compile(
    r"loss|error|perplexity|mse|mae|brier|deviance|mape|msle|entropy|hausdorff|distance"
    r"|(?<![a-z])(err|nll|bce|ece|wer|cer|fpr|fnr|mase|crps|hd95)(?![a-z])"
)


def with_best_direction(tables: dict[str, Any]) -> dict[str, Any]:
    """Declare the direction of a stored ``evaluation.best_by``, which releases up to 0.5.0 guessed from its name."""
    evaluation = tables.get("evaluation") or {}
    metric, declared = evaluation.get("best_by"), evaluation.get("directions") or {}
    if not metric or direction_of(metric, declared):
        return tables
    is_lower = _LOWER_IS_BETTER.search(metric.lower()) and not metric.lower().endswith("accuracy")
    directions = {**declared, metric: "lower" if is_lower else "higher"}
    return {**tables, "evaluation": {**evaluation, "directions": directions}}


def model_path(stored: str, root: Path) -> Path:
    """Return a model's path, redirected into the state directory ``root`` if that has moved since it was stored.

    Earlier releases stored the absolute paths of the centre's own models.
    """
    found = _MODEL_OF_CENTRE.fullmatch(stored)
    if found and not stored.startswith(f"{_PINNED}/") and not os.path.exists(stored):
        for centre in (root, root / "server"):  # the second is the layout of ``fl up``
            if os.path.exists(centre / found[2]):
                return centre / found[2]
    return Path(stored)


def pinned(path: str) -> str:
    """Return the form of a path outside the state directory that ``model_path`` never redirects."""
    return _PINNED + path if _MODEL_OF_CENTRE.fullmatch(path) else path


def with_first_defaults(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run file's tables with the only defaults that releases up to 0.5.0 added without ``version = 2``.

    Load the result as a stored configuration.
    """
    from fl.runfile import privacy_defaults  # imports NumPy, which reading a journal does not need

    tables = {name: table for name, table in tables.items() if name != "version"}
    privacy = tables.get("privacy")
    if isinstance(privacy, Mapping) and "metric_limits" not in privacy:
        is_loss_only = "metric_limits" in privacy_defaults.resolve(tables)["privacy"]
        limits = {"loss": 5.0} if is_loss_only else {"loss": 5.0, "accuracy": 1.0}
        tables["privacy"] = {**privacy, "metric_limits": limits}
    if "strategy" not in tables:
        return dict(privacy_defaults.resolve(tables))
    untuned = privacy_defaults.resolve({**tables, "strategy": {"name": "any without tuned defaults"}})
    return {**untuned, "strategy": tables["strategy"]}


def refuses_ambiguous_values(release: str) -> bool:
    """Whether a run that this release created refuses an ambiguous yes/no map. Before 0.3.0 it only warns."""
    return not release.startswith(("0.1.", "0.2."))


def fit_control(stored: dict[str, Any]) -> dict[str, Any]:
    """Complete the settings of an interrupted fit. Up to 0.5.0, only ``task.robust`` selected robust errors."""
    return {"checks_dependence": False} | stored


def site_state_directory(current: Path) -> Path:
    """Return where a simulation's journal has its sites' state. Release 0.1.0 kept the same files in ``rounding``."""
    earlier = current.with_name("rounding")
    return earlier if earlier.is_dir() else current


def pickled_module(stored: str) -> str:
    """Return the current path of a module that a Flower app's snapshot names."""
    return _MOVED_MODULES.get(stored, stored)


def is_moved_secagg_directory(stored: str) -> bool:
    """Return whether an app's run config has the absolute ``secagg`` path of an earlier release, and that has moved."""
    return os.path.isabs(stored) and os.path.basename(stored) == "secagg" and not os.path.exists(stored)
