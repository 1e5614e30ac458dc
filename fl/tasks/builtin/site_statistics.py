"""Fixes one site's scaling and imputation in a tabular task, so that its personalised model can be exported."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import numpy as np
import torch
from torch import nn

from fl.data import scaling
from fl.tasks.base import Site, Task
from fl.tasks.builtin.tabular import Tabular


def with_site_statistics(task: Task, site: Callable[[], Site]) -> Task:
    """Return a task that preprocesses everywhere as ``task`` does at a site. The data is read only if necessary."""
    if not isinstance(task, Tabular) or not (task._scaled_per_site() or task._imputed_per_site()):
        return task
    table, rows = task._split(site())
    scale, shares, bounds = dict(task.scale), dict(task.shares), list[float]()
    for column in task.columns:
        values = task.read_column(table, column)[rows["training" if len(rows["training"]) else "evaluation"]]
        known = values[~np.isnan(values)]
        if choices := task.indicators(column):
            shares.setdefault(column, [float((known == choice).sum() / max(1, len(known))) for choice in choices])
            bounds += [1.0] * len(choices)
        elif column in scale:
            bounds.append(scaling.Z_SCORE_BOUNDS[1])
        else:  # as in scaling.standardised, which clips by the number of rows and ignores a constant column
            origin = known[0] if len(known) else 0.0
            mean, deviation = (origin + (known - origin).mean(), (known - origin).std()) if len(known) else (0, 0)
            is_constant = scaling.is_constant(mean, deviation)
            scale[column] = [float(mean), 1.0 if is_constant else float(deviation)]
            bounds.append(0.0 if is_constant else float(np.clip(np.sqrt(len(known)), *scaling.Z_SCORE_BOUNDS)))
    bound_F = torch.tensor(bounds)

    def clipping_model(_self: Task) -> nn.Module:
        model = task.model()
        model.register_forward_pre_hook(lambda _model, inputs: inputs[0].minimum(bound_F).maximum(-bound_F))
        return model

    options = {field.name: getattr(task, field.name) for field in dataclasses.fields(task) if field.init}
    subclass: Callable[..., Task] = type(type(task).__name__, (type(task),), {"model": clipping_model})
    return subclass(**options | {"scale": scale, "shares": shares})
