"""The vote on a model: each site evaluates it against its owner's thresholds, and answers only yes or no."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np

from fl.arrays import I64, Arrays
from fl.config.task_specs import TASKS
from fl.errors import TaskError
from fl.metrics import decisions, pooled
from fl.metrics.diagnostic import TABLE_OF
from fl.metrics.thresholds import bounds_of, loss_correction
from fl.queries.base import HEAD
from fl.queries.evaluation import ModelQuery
from fl.tasks.base import Site, Task
from fl.tasks.interface.training import TrainingConfig

log = logging.getLogger(__name__)

_MAX_STD_RATIO = 2.0
"""How far ``target_std`` may exceed the site's own. It is wider than for a gate, because sites differ."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Vote(ModelQuery):
    """One vote per site. The thresholds, the metrics and the number of rows do not leave the site."""

    bounds: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """At a site, ``fl.policy`` replaces these with its ``[vote]`` table. A site without one accepts every model."""

    kind: ClassVar[str] = "vote"
    tells_rows: ClassVar[bool] = False
    is_short: ClassVar[bool] = True

    @property
    def size(self) -> int:
        """See ``Query``."""
        return HEAD + 1

    @property
    def subjects(self) -> tuple[str, ...]:
        """The vote on this model."""
        return (f"the vote on model {self.model[:16]}",)

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``. A threshold on a metric that the model does not have is not met."""
        bounds = bounds_of(self.bounds, "vote")
        known = pooled.CLASSIFICATION_METRICS if getattr(task, "classes", True) else ()
        asked = [name for name in bounds if name in (*(known or pooled.REGRESSION_METRICS), *(training.metrics or ()))]
        # A custom task's metric keeps its own definition, even if it has the name of a built-in one.
        own = set(training.metrics or ()).difference(pooled.of_classes(training.metrics or ()))
        if known:
            asked += pooled.with_tables([name for name in bounds if name in TABLE_OF and name not in own])
        modules = [spec.path.partition(":")[0] for spec in TASKS.values() if spec.standardises]
        has_builtin_loss = type(task).loss.__module__ in modules
        checks_unit = "loss" in bounds and not known and has_builtin_loss and getattr(task, "target_std", 1) != 1
        asked += ["r2"] * checks_unit
        names = list(dict.fromkeys(asked)) if self.threshold is None else decisions.with_metrics(asked)
        found = self.evaluate(task, site, training, model, names)
        if not found.num_examples:
            raise TaskError(f"site {site.id} has no examples for evaluation", public=True)
        metrics = dict(found.metrics)
        if checks_unit and (factor := loss_correction(metrics, found.num_examples, max_ratio=_MAX_STD_RATIO)) > 1:
            log.info("target_std is too large for this site's targets, so the loss is relative to their variance")
            metrics["loss"] *= factor
        missed = [
            f"{name} is {metrics.get(name, 'not available')}, must be {bound.in_words()}"
            for name, bound in bounds.items()
            if not bound.holds(metrics.get(name))
        ]
        log.info("vote on model %s: %s", self.model[:16], f"no: {'; '.join(missed)}" if missed else "yes")
        return np.array([*self.head(found.num_examples, None), not missed], np.int64)

    def is_plausible(self, sum_P: I64, sites: int) -> bool:
        """Return whether the sum has at most one vote per site."""
        return 0 <= int(sum_P[HEAD]) <= sites

    def read(self, sum_P: I64) -> dict[str, Any]:
        """See ``Query``."""
        return {"yes": int(sum_P[HEAD])}
