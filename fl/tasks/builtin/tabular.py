"""The built-in task ``tabular``: predicts one column of each site's table from other columns.

Shape letters: N rows, C columns.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import numpy.typing as npt

from fl.arrays import F32, I64
from fl.data import scaling, tables
from fl.data.tables import holdout_rows
from fl.errors import ConfigError, TaskError
from fl.system.files import convert_paths
from fl.system.installation.extras import require
from fl.system.text import counted
from fl.tasks import shards
from fl.tasks.base import Site, weighted_cross_entropy
from fl.tasks.builtin import row_filter, tabular_summary, tabular_survey
from fl.tasks.builtin.tabular_data import MAX_SCALED_TARGET, TabularData
from fl.tasks.builtin.tabular_split import check_split_categories, split_rows

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.utils.data import Dataset

    from fl.tasks.data.summary import DataSummary
    from fl.tasks.data.survey import Survey
    from fl.tasks.export.serving import ServingModule


SHARD = "shard.parquet"
"""Name of the table that ``write_shard`` writes."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Tabular(TabularData):
    """A table at each site, such as a CSV, Parquet or Excel file: classification or regression by a small network.

    A site's data is the one table in its data directory; a site without one takes its part of ``path``. By default,
    columns are standardised with the statistics of all sites' training rows.
    """

    normalisation: Literal["batch"] | None = None
    """``batch`` adds batch normalisation to each hidden layer, as FedBN needs. Unset: no normalisation."""

    split_categories: tuple[dict[str, Any], ...] | None = None
    """The ``categories`` that identify a row for the split, as a list of one table. Unset: the model's own.

    ``data.categories = "found"`` sets it to the listed values. A comparison of two models may add the other model's
    table, and then evaluates only on the rows that both hold out.
    """

    def __post_init__(self) -> None:
        convert_paths(self, "path", "centre")
        super().__post_init__()
        if self.split_categories is not None:
            check_split_categories(self, self.split_categories)
        if self.normalisation and not self.hidden:
            raise ConfigError("task.normalisation is set, but task.hidden has no layer", hint="hidden = [32]")

    def model(self) -> nn.Module:
        """Build an MLP with ReLU activations and one output per class, or a single output for regression."""
        row_filter.refuse_network(self._criteria())
        require("torch")
        from torch import nn

        inputs = len(self.columns) + sum(len(values) for values in self.categories.values())
        widths = [inputs, *self.hidden]
        layers: list[nn.Module] = []
        for width, following in itertools.pairwise(widths):
            norm = [nn.BatchNorm1d(following)] if self.normalisation else []
            layers += [nn.Linear(width, following), *norm, nn.ReLU()]
        return nn.Sequential(*layers, nn.Linear(widths[-1], len(self.classes) or 1))

    def train_data(self, site: Site) -> Dataset[Any]:
        """Return the site's training rows; by default about four fifths."""
        return self._at_site(site, "training")

    def evaluation_data(self, site: Site) -> Dataset[Any]:
        """Return the site's held-out rows, standardised with the statistics of the training rows."""
        return self._at_site(site, "evaluation")

    def centre_data(self) -> Dataset[Any] | None:
        """Return the rows of ``task.centre``."""
        if self.centre is None:
            return None
        table = self._reader().open(self.centre, without=self.group)
        every = np.arange(table.num_rows)
        return _dataset(self._inputs(table, every, by=every), self.read_targets(table))

    def loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        """Return the cross entropy, or the mean squared error in units of ``target_std``."""
        from torch.nn import functional

        if self.classes:
            return super().loss(model, inputs, targets)
        return functional.mse_loss(model(inputs).squeeze(1), targets)

    def metrics(self, outputs: Tensor, targets: Tensor) -> Mapping[str, float]:
        """Return the accuracy, or the mean absolute error ``mae`` in the target's own unit.

        Raises:
            TaskError: If training diverged because the target is far from 0.
        """
        if self.classes:
            return super().metrics(outputs, targets)
        mae = (outputs.squeeze(1) - targets).abs().mean().item() * self.target_std
        if not math.isfinite(mae) and targets.abs().max().item() > MAX_SCALED_TARGET:
            raise TaskError(
                f"training diverged, because {self.target} is far from 0",
                hint="set task.target_mean and task.target_std to rough values; fl data inspect suggests some",
                public=True,
            )
        return {"mae": mae}

    def record_metrics(self, outputs: Tensor, targets: Tensor) -> Mapping[str, Tensor]:
        """Return ``metrics`` for each row."""
        if self.classes:
            return {"accuracy": (outputs.argmax(dim=1) == targets).float()}
        return {"mae": (outputs.squeeze(1) - targets).abs() * self.target_std}

    def check_private(self) -> None:
        """Reject columns that each site would standardise or impute from its own rows.

        Raises:
            TaskError: Naming the columns.
        """
        self._reader().check_private()
        if own := self._scaled_per_site():
            raise TaskError(
                f"the task tabular standardises {', '.join(own)} by each site's mean, which depends on every record",
                hint=f"set task.scale from public statistics, such as {own[0]} = [54.2, 19.2]",
                public=True,
            )
        if self._imputed_per_site():
            raise TaskError(
                'task.missing is "mean", and the mean of a column depends on every record',
                hint="leave it out, and fill the empty cells; or set task.shares from public statistics",
                public=True,
            )

    def check_export(self) -> None:
        """Reject columns that each site standardised or imputed from its own rows.

        Raises:
            TaskError: Naming the columns.
        """
        for verb, columns in (("standardised", self._scaled_per_site()), ("imputed", self._imputed_per_site())):
            if columns:
                more = f" and {counted(len(columns) - 3, 'more column')}" if len(columns) > 3 else ""
                raise TaskError(
                    f"cannot export this model: each site {verb} {', '.join(columns[:3])}{more} with its own "
                    "statistics, which the model does not contain",
                    hint='train again with data.scale = "all" in the run file; list a column that fewer than three '
                    "sites have in task.scale or task.shares",
                )

    def serving_module(self, model: nn.Module) -> ServingModule:
        """Put imputation, scaling and one-hot encoding in front of the model."""
        from fl.tasks.builtin import tabular_serving

        return tabular_serving.serving_module(self, model)

    def patients(self, site: Site, part: shards.Part) -> I64 | None:
        """Return the ``task.group`` key of each row in ``part``."""
        return self._keys(site, part, self.group)

    def person_ids(self, site: Site, part: shards.Part) -> I64 | None:
        """Return the key of each row in ``part`` in the column that identifies people."""
        return self._keys(site, part, site.people_column(self.group))

    def source_rows(self, site: Site, part: shards.Part) -> I64:
        """Return the index of each row in ``part`` in the site's table."""
        return self._split(site)[1][part]

    def weighted_loss(self, model: nn.Module, inputs: Tensor, targets: Tensor, weights: Tensor) -> Tensor:
        """Return the weighted cross entropy; regression does not support class weights."""
        if self.classes:
            return weighted_cross_entropy(model(inputs), targets, weights)
        return super().weighted_loss(model, inputs, targets, weights)

    def predictions(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return logits and classes, or predictions and targets in the target's unit."""
        if self.classes:
            return outputs, targets
        mean, std = self.target_mean, self.target_std
        return outputs.squeeze(1).double() * std + mean, targets.double() * std + mean

    def labels(self, source: Path | None) -> I64:
        """Return the class of each row or, for regression, the decile of its target."""
        targets = self.read_targets(self._read(self._source(source)))
        if self.classes:
            return targets
        tenths = np.quantile(targets, np.linspace(0.1, 0.9, 9)) if len(targets) else []
        return np.searchsorted(tenths, targets).astype(np.int64)

    def data_summary(self, site: Site) -> DataSummary:
        """Summarise each column (kind, missing values, range), and report every column that a run would reject."""
        return tabular_summary.summarise(self, site)

    def survey(self, site: Site) -> Survey:
        """Return the columns that the run file names, and the reasons why a run would reject the table."""
        return tabular_survey.survey(self, site)

    def example_groups(self, source: Path | None) -> I64 | None:
        """Return the ``task.group`` key of each row."""
        return self._read(self._source(source)).keys(self.group) if self.group else None

    def example_column(self, source: Path | None, column: str) -> list[str]:
        """Return each row's value in a column that the model does not read."""
        return holdout_rows.read_column(self._reader(), self._source(source), column)

    def write_shard(self, source: Path | None, indices: I64, directory: Path, *, columns: Sequence[str] = ()) -> None:
        """Write rows as a site's table, in the columns that the task names and the given ones."""
        table = holdout_rows.with_verbatim(self._reader(), columns).open(self._source(source))
        unnamed = self._unnamed_patients(table, Site("centre"))
        if unnamed and unnamed.column not in columns:  # the site checks its split with it
            columns = [*columns, unnamed.column]
            table = holdout_rows.with_verbatim(self._reader(), columns).open(table.path)
        import pyarrow as pa
        from pyarrow import parquet

        # Numbers and dates are parsed, because a few rows may not show their notation. Classes and categories are
        # copied as they are, because task.value_map is applied when the shard is read.
        values = {name: table.texts(name) for name in (*self._named(), *columns)}
        values |= {name: table.numbers(name) for name in self._numbers()}
        values |= {name: pa.array(table.timestamps(name), from_pandas=True) for name in self.dates}
        parquet.write_table(pa.table(values).take(indices), directory / SHARD)

    def _scaled_per_site(self) -> list[str]:
        return [name for name in self.columns if not self.indicators(name) and name not in self.scale]

    def _imputed_per_site(self) -> list[str]:
        without_shares = [name for name in self.columns if self.indicators(name) and name not in self.shares]
        return without_shares if self.missing == "mean" else []

    def _source(self, source: Path | None) -> Path:
        path = source or self.path
        if path is None:
            raise TaskError("the task tabular has no table to divide", hint='set task.path: path = "all.csv"')
        return tables.find(path, "task.path") if path.is_dir() else path

    def _at_site(self, site: Site, part: shards.Part) -> Dataset[Any]:
        table, rows = self._split(site)
        targets = self.read_targets(table)[rows[part]]
        # A site that is held out entirely has no training rows, and standardises like ``centre_data``.
        inputs = self._inputs(table, rows[part], by=rows["training" if len(rows["training"]) else "evaluation"])
        if table.is_lenient:
            # NaN inputs give a non-finite gradient, which a private sum counts as zero. Their predicted class is the
            # first, so with the last as their target they count as errors.
            is_blank = self.find_blank_rows(table, site)[rows[part]]
            inputs[is_blank], targets[is_blank] = np.nan, max(0, len(self.classes) - 1)
        return _dataset(inputs, targets)

    def _split(self, site: Site) -> tuple[tables.Table, dict[shards.Part, I64]]:
        table, site_rows = self.read_table(site)
        if site.access.invalid_rows == "skip":
            site_rows = site_rows[~self.find_blank_rows(table, site)[site_rows]]
        parts, meets = split_rows(self, table, site_rows, site), self._meets(table)
        return table, {part: row_filter.narrow(rows, meets)[0] for part, rows in parts.items()}

    def _keys(self, site: Site, part: shards.Part, column: str | None) -> I64 | None:
        if not column:
            return None
        table, rows = self._split(site)
        return table.keys(column)[rows[part]]

    def _inputs(self, table: tables.Table, rows: I64, *, by: I64) -> F32:
        """Return the feature matrix of ``rows``, standardised by the rows ``by``, shape ``(len(rows), C)``."""
        inputs = np.empty((len(rows), len(self.columns) + sum(map(len, self.categories.values()))), np.float32)
        place = 0
        for column in self.columns:
            values = self.read_column(table, column)
            self.check_missing(table, column, values)
            if choices := self.indicators(column):
                for choice, share in itertools.zip_longest(choices, self.shares.get(column, ())):
                    is_chosen = np.where(np.isnan(values), np.nan if share is None else share, values == choice)
                    inputs[:, place] = scaling.filled(is_chosen, rows, by=by)
                    place += 1
                continue
            if column in self.scale:
                inputs[:, place] = scaling.scaled(values[rows], *self.scale[column])
            else:
                inputs[:, place] = scaling.standardised(values, rows, by=by, is_alone=inputs.shape[1] == 1)
            place += 1
        return inputs


def _dataset(inputs: F32, targets: npt.NDArray[Any]) -> Dataset[Any]:
    require("torch")
    import torch
    from torch.utils.data import TensorDataset

    return TensorDataset(torch.from_numpy(inputs), torch.from_numpy(targets))
