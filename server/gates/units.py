"""Converts the losses of regression models, each in units of its own ``target_std``, for a gate's thresholds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.config.task_specs import spec_of
from fl.metrics.thresholds import CORRECTED_LOSS, loss_correction
from fl.runfile import RunConfig

Evaluated = Mapping[str, Any]
"""One model's entry in the result of an evaluation."""


def may_be_computed(config: RunConfig) -> bool:
    """Whether the unit of a run's loss may come from training data: its own, or that of its initial model."""
    if not spec_of(config.task).standardises or config.task.get("classes") or config.privacy:
        return False
    is_written = config.task.keys() & {"target_mean", "target_std"}
    return bool(config.run.initial_model or (config.data and config.data.scale == "all" and not is_written))


def correction(model: Evaluated) -> float:
    """Return the factor for a model's loss: 1, unless its training data has inflated ``target_std``."""
    unit = model.get("loss_unit", {})
    if not (unit.get("is_computed") and unit.get("is_mse")):
        return 1.0
    return loss_correction(model["metrics"], model["rows"])


def centre_correction(metrics: Mapping[str, float | None]) -> float | None:
    """Return the factor for the loss at the centre, if the run found ``target_std`` inflated for the centre's data."""
    loss, corrected = metrics.get("loss"), metrics.get(CORRECTED_LOSS)
    return corrected / loss if loss and corrected else None


def to_baseline(model: Evaluated, baseline: Evaluated) -> tuple[float, float] | None:
    """Return the factors that express both losses in the baseline's unit; ``None`` if they cannot be converted."""
    ratio = target_std(model) / target_std(baseline)
    if ratio != 1 and not all(entry.get("loss_unit", {}).get("is_mse", True) for entry in (model, baseline)):
        return None
    return ratio * ratio * correction(baseline), correction(baseline)


def target_std(model: Evaluated) -> float:
    """Return the value by which a model's targets are divided."""
    return float(model.get("loss_unit", {}).get("target_std", 1))


def inflation_warning(factor: float) -> str:
    """Explain a ``correction`` above 1."""
    return (
        f"the model's target_std is {factor**0.5:.1f} times that of the evaluation targets, "
        "so the gate divides its loss by their variance; check the training targets for outliers"
    )
