"""The settings of a run file that are incompatible with ``[privacy]``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.config.task_specs import spec_of
from fl.errors import ConfigError
from fl.privacy.section import PrivacySection
from fl.runfile.sections import EvaluationConfig, JournalConfig, MeasureSection, RoundConfig, SecAggSection
from fl.system.text import counted
from fl.tasks.interface.training import TrainingConfig


def check(
    section: PrivacySection,
    training: TrainingConfig,
    strategy: str,
    round: RoundConfig,
    evaluation: EvaluationConfig,
    journal: JournalConfig,
    secagg: SecAggSection | None,
    measure: MeasureSection | None,
) -> None:
    """Reject settings that are incompatible with ``[privacy]``.

    Raises:
        ConfigError: Naming the key and an alternative.
    """
    if section.mode == "distributed" and secagg is None:
        raise ConfigError(
            'privacy.mode "distributed" needs [secagg]',
            hint='leave secagg = false out, or set mode = "local", which adds 3.2 times the noise with 10 sites',
            code="needs_secagg",
        )
    one_step = "per-example clipping covers only one full-batch step per round"
    record_level_rules: list[tuple[bool, str, str, str]] = [
        (training.epochs != 1, f"training.epochs is {training.epochs}, must be 1", one_step, "raise run.rounds"),
        (
            training.optimiser != "sgd",
            f"training.optimiser is {training.optimiser}, must be sgd",
            one_step,
            'strategy "fedadam" adapts steps at the centre',
        ),
        (bool(training.weight_decay), "training.weight_decay is set", one_step, "leave it out"),
        (
            training.max_batches is not None,
            "training.max_batches is set",
            "every record takes part in every round",
            "leave it out",
        ),
        (
            training.max_gradient_norm is not None,
            "training.max_gradient_norm is set",
            "each record's gradient is already clipped",
            "set privacy.clip",
        ),
        (
            bool(training.proximal_mu) or strategy == "fedprox",
            "fedprox is set",
            one_step,
            'strategy "fedavg" or "fedavgm"',
        ),
    ]
    query = measure.question if measure else None
    is_central, is_site_level = section.mode == "central", section.protects == "site"
    exact_metrics = [name for name in evaluation.metrics or () if name != "auroc"]
    refused = [
        *([] if is_site_level or query else record_level_rules),
        (
            training.class_weights == "balanced",
            'training.class_weights is "balanced"',
            "the weights depend on the number of records per class",
            "list fixed weights, such as [1.0, 9.0]",
        ),
        (
            is_central and secagg is not None,
            '[secagg] and mode "central" are set',
            "central mode trusts the centre with unmasked updates",
            'leave out [secagg], or mode = "distributed"',
        ),
        (
            is_central and journal.keep_updates,
            'journal.keep_updates and mode "central" are set',
            "the updates have no noise",
            "leave it out",
        ),
        (
            is_central and bool(round.open_for_s),
            'round.open_for_s and mode "central" are set',
            "the sum must be computed in one go",
            "leave it out",
        ),
        (
            bool(exact_metrics),
            f"evaluation.metrics names {', '.join(exact_metrics)}",
            "only auroc has a noised form",
            "leave the others out; privacy.metric_limits lists the means that are released with noise",
        ),
        (
            is_site_level and bool(evaluation.metrics) and not evaluation.centre_every,
            "evaluation.metrics is set",
            'with protects = "site" only the centre evaluates',
            "set evaluation.centre_every",
        ),
        (
            query == "vote",
            "a vote is requested",
            "each site's vote has no noise",
            "fl model evaluate answers with noise",
        ),
        (
            (is_site_level or is_central) and query not in (None, "readiness"),
            "a query on the sites' data is requested",
            "queries protect only records and patients, with noise added at the sites",
            "evaluate at the centre: evaluation.centre_every",
        ),
        (round.work is not None, "round.work is set", one_step, "leave it out"),
        (bool(round.count_late), "round.count_late is set", "each reply spends privacy budget", "leave it out"),
    ]
    if secagg:
        default = type(secagg)()
        for key in ("clip", "l2_clip", "weight_cap", "metrics", "profile"):
            reason = "a private sum has its own bounds, weights and metrics"
            refused.append(
                (getattr(secagg, key) != getattr(default, key), f"secagg.{key} is set", reason, "leave it out")
            )
    for is_set, what, why, hint in refused:
        if is_set:
            raise ConfigError(f"{what} with [privacy]: {why}", hint=hint)


def check_classes(task: Mapping[str, Any], training: TrainingConfig, evaluation: EvaluationConfig) -> None:
    """Check the noised AUROC and class weights against a built-in task's classes. Sites check those of other tasks.

    Raises:
        ConfigError: If they do not fit.
    """
    listed, weights = task.get("classes"), training.class_weights
    if ":" in task["name"] or not isinstance(listed, list | tuple | None):
        return
    if (classes := spec_of(task).class_count if listed is None else len(listed)) is None:
        return
    if evaluation.metrics and classes != 2:
        raise ConfigError(
            f"evaluation.metrics names auroc, which needs two classes with [privacy], but the task has {classes}",
            hint="leave it out",
            code="conflict",
            key="evaluation.metrics",
        )
    if isinstance(weights, tuple) and len(weights) != classes:
        raise ConfigError(
            f"training.class_weights has {counted(len(weights), 'weight')}, but the task has {classes} classes",
            hint="give one weight per class, in the order of the model's outputs",
            code="invalid_value",
            key="training.class_weights",
        )
