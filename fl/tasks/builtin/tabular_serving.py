"""The serving module of the task ``tabular``: imputation, scaling and one-hot encoding in front of the network.

Shape letters: N rows, C columns, F features (the network's inputs).
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fl import seeding
from fl.data import data_warnings, scaling, tables
from fl.tasks.base import Site
from fl.tasks.builtin.tabular_data import TabularData
from fl.tasks.export.serving import Examples, Input, ServingModule

_SYNTHETIC_ROWS = 640
"""About a fifth of them are evaluation rows, which the export compares."""


def serving_module(task: TabularData, model: nn.Module) -> ServingModule:
    """See ``Task.serving_module``."""
    inputs = task._manifest_inputs()
    return ServingModule(
        module=_Pipeline(task, model),
        inputs=inputs,
        stack_inputs=True,
        target=task.target,
        classes=task.classes,
        examples=functools.partial(_examples, task, inputs),
        parser=task.parser_options(),
    )


class _Pipeline(nn.Module):
    """Computes all features at once, so that the number of operators does not grow with the number of columns."""

    def __init__(self, task: TabularData, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self.is_regression = not task.classes
        # For each feature: its column, the category that it indicates, its mean and deviation, and its imputed value.
        features: list[tuple[float, ...]] = []
        for index, column in enumerate(task.columns):
            if choices := task.indicators(column):
                shares = itertools.zip_longest(choices, task.shares.get(column, ()), fillvalue=0)
                features += [(index, choice, 0, 1, share) for choice, share in shares]
            else:
                features.append((index, -1, *task.scale[column], 0))
        table = torch.tensor(features, dtype=torch.float64).T.contiguous()
        self.column_F, self.is_indicator_F = nn.Buffer(table[0].long()), nn.Buffer(table[1] >= 0)
        self.choice_F, self.mean_F, self.deviation_F, self.imputed_F = (nn.Buffer(row.clone()) for row in table[1:])
        self.has_indicators = bool(self.is_indicator_F.any())
        # torch's exporter rounds Python numbers to float32, so these are tensors.
        self.target_mean = nn.Buffer(torch.tensor(task.target_mean, dtype=torch.float64))
        self.target_std = nn.Buffer(torch.tensor(task.target_std, dtype=torch.float64))

    def forward(self, columns_NC: Tensor) -> Tensor:
        values_NF = columns_NC.index_select(1, self.column_F) if self.has_indicators else columns_NC
        bound = scaling.Z_SCORE_BOUNDS[1]
        features_NF = ((values_NF - self.mean_F) / self.deviation_F).clamp(-bound, bound).float()
        if self.has_indicators:
            features_NF = torch.where(self.is_indicator_F, (values_NF == self.choice_F).float(), features_NF)
        outputs: Tensor = self.model(torch.where(values_NF.isnan(), self.imputed_F.float(), features_NF))
        return outputs.squeeze(1).double() * self.target_std + self.target_mean if self.is_regression else outputs


def _examples(task: TabularData, inputs: tuple[Input, ...], directory: Path) -> Examples:
    """Write a synthetic table, and read it as a site does for evaluation."""
    import pyarrow as pa
    from pyarrow import parquet

    generator = seeding.generator(0, "export", "table")
    columns = {spec.name: _column(task, spec, generator) for spec in inputs}
    labels = [str(tables.as_text(value)) for value in task.classes]
    targets = generator.choice(labels, _SYNTHETIC_ROWS) if labels else generator.normal(size=_SYNTHETIC_ROWS)
    keys = {task.group: [f"id{row}" for row in range(_SYNTHETIC_ROWS)]} if task.group else {}
    parquet.write_table(pa.table({**columns, task.target: targets, **keys}), directory / "synthetic.parquet")
    reading: Any = dataclasses.replace(task, header=None, totals_row=None)
    site = Site("export", directory)
    with data_warnings.hiding_records(is_hidden=True):  # no check may refuse the synthetic values
        rows = reading.source_rows(site, "evaluation")
        dataset = reading.evaluation_data(site)
    return {name: [values[row] for row in rows] for name, values in columns.items()}, dataset


def _column(task: TabularData, spec: Input, generator: np.random.Generator) -> list[Any]:
    """Draw values that include outliers, an unlisted category, times of day and, where allowed, missing values."""
    is_rare_N = generator.random(_SYNTHETIC_ROWS) < 0.1 / len(task.columns)
    values: list[Any]
    if spec.kind == "category":
        names = [str(tables.as_text(value)) for value in spec.values]
        values = np.where(is_rare_N, f"not {max(names, key=len)}", generator.choice(names, _SYNTHETIC_ROWS)).tolist()
    elif spec.kind == "yes_no":
        values = generator.choice(["yes", "no"], _SYNTHETIC_ROWS).tolist()
    else:
        mean, deviation = task.scale[spec.name]
        z_N = generator.normal(size=_SYNTHETIC_ROWS) * np.where(is_rare_N, 2 * scaling.Z_SCORE_BOUNDS[1], 1)
        values = (mean + deviation * z_N).tolist()
        if spec.kind == "date":
            first, last, origin = (np.datetime64(day, "s") for day in ("1900-01-02", "2099-12-30", spec.origin))
            times_N = origin + (np.clip(values, -1e6, 1e6) * 86400).astype("timedelta64[s]")
            values = np.clip(times_N, first, last).astype(str).tolist()
    is_missing_N = spec.is_optional & (generator.random(_SYNTHETIC_ROWS) < 0.15)
    return [None if is_missing else value for value, is_missing in zip(values, is_missing_N, strict=True)]
