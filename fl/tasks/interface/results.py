"""What a trainer returns from a training and from an evaluation."""

from __future__ import annotations

import dataclasses
from typing import Literal

from fl.arrays import F32


@dataclasses.dataclass(frozen=True, slots=True)
class LoopReport:
    """The device and resource use of one local training."""

    device: str
    """``cuda``, ``xpu``, ``mps`` or ``cpu``."""

    precision: Literal["float32", "bfloat16"]
    """Precision of the forward pass."""

    micro_batch_size: int
    """The final micro-batch size; below ``training.batch_size`` if memory ran out."""

    out_of_memory: int
    """The number of out-of-memory errors, each of which halved the micro-batch size."""

    peak_memory_bytes: int
    """See ``fl.tasks.runtime.meter.Meter``."""

    samples_per_s: float
    """Training throughput in examples per second, including data loading."""

    wall_s: float
    """Total seconds for building the model, reading data and training."""

    energy_j: float | None
    """GPU energy in joules; ``None`` if NVML does not report it."""

    cpu_s: float | None
    """CPU seconds; ``None`` if several sites were trained in one batched computation."""


@dataclasses.dataclass(frozen=True, slots=True)
class TrainResult:
    """The result of one site's local training."""

    update: dict[str, F32]
    """Local minus global parameters, float32; not finite where the training diverged."""

    num_examples: int
    """The site's number of training examples, which by default is its weight in the mean."""

    metrics: dict[str, float]
    """``loss`` and the task's metrics, as running means over the last epoch."""

    report: LoopReport
    """Device and resource use."""

    effort: float = 1.0
    """The number of batches trained, relative to the number that ``training`` specifies."""

    num_drawn: int | None = dataclasses.field(default=None, kw_only=True)
    """The number of distinct examples that were trained on, if a ``DataLoader`` or ``collate`` formed the batches."""

    weight: int | None = dataclasses.field(default=None, kw_only=True)
    """The result of the task's ``site_weight``, if it has one."""

    is_idle: bool = dataclasses.field(default=False, kw_only=True)
    """Whether no parameter has changed, and neither a schedule's rate of 0 nor convergence explains that."""


@dataclasses.dataclass(frozen=True, slots=True)
class EvaluationResult:
    """The result of an evaluation at a site or at the centre."""

    num_examples: int
    """The number of evaluated examples."""

    metrics: dict[str, float]
    """``loss``, the task's metrics, and those in ``evaluation.metrics``."""

    sums: dict[str, float] = dataclasses.field(default_factory=dict, kw_only=True)
    """The sums from which ``evaluation.metrics`` are computed; see ``fl.metrics.pooled``."""

    has_own_scores: bool = dataclasses.field(default=False, kw_only=True)
    """Whether a script has returned scores of any scale, and not logits or probabilities."""
