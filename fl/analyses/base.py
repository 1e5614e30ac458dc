"""The ``Analysis`` interface: a task that is fitted from a sequence of sums instead of being trained in rounds.

``examples/study/correlation.py`` is a runnable example.
"""

from __future__ import annotations

import abc
import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NoReturn

import numpy.typing as npt

from fl.analyses import coverage, evaluation
from fl.analyses.codec import Field
from fl.analyses.controlled_cells import Cell
from fl.analyses.estimates import Estimates
from fl.analyses.incomplete import Gap
from fl.analyses.rows import Nullable, Rows, TableSource
from fl.analyses.steps import Fit, FitOptions, Step
from fl.arrays import F64, I64, Arrays
from fl.data import data_warnings, row_rule
from fl.errors import ConfigError, TaskError
from fl.queries.evaluation import SelfEvaluating
from fl.system.files import convert_paths
from fl.system.text import counted
from fl.tasks.base import Site, Task
from fl.tasks.builtin.tabular_data import TableOptions
from fl.tasks.data import repeated_reads
from fl.tasks.data.summary import DataSummary, format_error
from fl.tasks.data.survey import Problems
from fl.tasks.shards import Part

if TYPE_CHECKING:
    from fl.queries.noised import Noised
    from fl.tasks.data.survey import Survey
    from fl.tasks.trainer.loop import EvaluationResult


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """What an owner's policy limits about an analysis.

    Attributes:
        terms: The number of coefficients.
        time_step: The width of a survival curve's intervals; 0 if a formula computes with its times.
        depth: The depth of the trees.
        sums: The most sums that the fit takes; 0 if the options do not determine it.
    """

    terms: int = 0
    time_step: float | None = None
    depth: int = 0
    sums: int = 0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Analysis(TableOptions, SelfEvaluating):
    """Base class of analyses of a table whose result follows from sums over the rows of all sites.

    Subclass it as a frozen dataclass whose fields are the options of ``[task]``, and implement ``source``, ``fields``,
    ``answer`` and ``workflow``. The runner provides secure aggregation, resumption and the owner's policy, and
    guarantees that all sums of a fit cover the same rows.
    """

    kind: ClassVar[str] = "custom"
    """The name of the analysis in its result and model. An owner's policy goes by the class instead."""

    @abc.abstractmethod
    def source(self) -> TableSource:
        """Name the columns to read, by returning ``self.table(...)``."""

    @abc.abstractmethod
    def fields(self, step: Step) -> Mapping[str, Field]:
        """Return the fields of a step's sum. The centre and each site call it, so the centre cannot choose them."""

    @abc.abstractmethod
    def answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        """At a site: compute its part of each field of a step. There may be no rows."""

    @abc.abstractmethod
    def workflow(self, options: FitOptions) -> Fit[Estimates]:
        """At the centre: yield each step, receive its total, and return the result.

        It must be deterministic, because a resumed run repeats it with the journaled totals.

        Raises:
            RunError: If the totals allow no valid result.
        """

    def optional_columns(self) -> Sequence[str]:
        """Return the columns that may be missing, or have unlisted categories, in a row that is used."""
        return ()

    def check_rows(self, rows: Rows) -> None:
        """Refuse values that the analysis cannot use, such as a negative time.

        Raises:
            TaskError: With ``public=True``, naming the column but no value.
        """

    def _parts(self) -> Mapping[str, Analysis]:
        """Return the analyses of a study by name. Any other analysis is its own only part, without a name."""
        return {"": self}

    def _is_subgroup(self, name: str) -> bool:
        """Whether a part repeats another part on some of its rows."""
        return False

    def _cells(self) -> Sequence[Cell]:
        """Return the sets of rows that must each have ``min_cell`` people, or none."""
        return ()

    def _derived_cells(self) -> list[Cell]:
        """Return the sets of rows that the owner's ``analyses.min_cell`` covers besides the values of columns."""
        return [cell for cell in self._cells() if cell.is_derived]

    def _gaps(self) -> Sequence[Gap]:
        """Return the columns whose terms could set apart the few rows that lack them."""
        return ()

    def _reveals_site(self) -> bool:
        """Whether a total contains a single site's own results, which needs the owner's permission."""
        return False

    def _share_field(self, step: Step) -> Field | None:
        """Return the field of ``_shares``, if the centre merges the cells of this step."""
        return None

    def _shares(self, step: Step, rows: Rows) -> npt.ArrayLike:
        """At a site: return the shares of people in each cell of a step; see ``fl.data.people_counts``."""
        raise NotImplementedError

    def scope(self) -> Scope:
        """Describe the analysis for the owner's limits."""
        return Scope(terms=len(self.columns))

    def predict(self, model: Arrays, rows: Rows) -> F64:
        """Return the prediction of ``Estimates.model`` for each row: a log-odds if there are classes, or a value."""
        raise TaskError(f"the analysis {self.kind} does not predict", public=True)

    def mean_metrics(self, predictions_N: F64, rows: Rows) -> Mapping[str, float]:
        """Return ``loss`` (log loss or mean squared error) and ``accuracy`` or ``mae`` of a site's test set."""
        target, classes = self._outcome()
        return evaluation.default_means(predictions_N, rows[target], is_classifier=bool(classes))

    def ratio_sums(self, predictions_N: F64, rows: Rows, min_cell: int) -> Mapping[str, tuple[float, float]]:
        """Return further ``evaluation.metrics`` of a site's test set, each as a numerator and a denominator.

        Both are added over all sites before dividing. Leave out a metric that rests on fewer than ``min_cell`` events,
        which is the owner's threshold.
        """
        return {}

    def evaluate_at_site(self, model: Arrays, site: Site, asked: Sequence[str]) -> EvaluationResult:
        site = self._with_row_rule(site, model)
        if row_rule.TENSOR not in model and (nullable := self._nullable()):
            rule = row_rule.describe_old_rule(nullable)
            warning = f"{rule}, because the model was fitted without them; fit it again to include them"
            data_warnings.warn(warning, public=warning)
        tensors = {name: tensor for name, tensor in model.items() if name != row_rule.TENSOR}
        return evaluation.evaluate(self, tensors, site, asked)

    def _evaluated_people(self, site: Site) -> I64 | None:
        return self.read(site, "evaluation")._persons

    def _evaluated_patients(self, site: Site) -> I64 | None:
        rows = self.read(site, "evaluation")
        return rows.groups if rows._persons is None else rows._persons

    def private_query(self) -> Noised:
        """Return the one query that replaces ``workflow`` under differential privacy."""
        raise ConfigError(f"the analysis {self.kind} does not support [privacy]", hint="leave the table out")

    def private_estimates(self, sum_P: I64, noise: float, options: FitOptions) -> Estimates:
        """Return the result from the sum of ``private_query``, whose noise has this standard deviation."""
        raise NotImplementedError

    def table(
        self,
        target: str,
        *,
        classes: Sequence[str | int | float | bool] = (),
        more: Sequence[str] = (),
        yes_no: Sequence[str] = (),
    ) -> TableSource:
        """Return the reader of ``task.columns`` and of the analysis's own columns.

        Args:
            target: The outcome, a number unless there are ``classes``.
            classes: The outcome's values.
            more: Further columns, which are numbers unless ``task.categories`` lists them.
            yes_no: Further Boolean columns.
        """
        return TableSource(**self._table_options(more, yes_no), target=target, classes=tuple(classes))

    def _table_options(self, more: Sequence[str], yes_no: Sequence[str]) -> dict[str, Any]:
        options = {field.name: getattr(self, field.name) for field in dataclasses.fields(TableOptions)}
        options |= {"columns": (*self.columns, *more, *yes_no), "yes_no": (*self.yes_no, *yes_no)}
        return options | {"hidden": (), "missing": "mean"}

    def _outcome(self) -> tuple[str, tuple[Any, ...]]:
        """Return the column of ``Rows`` that a model predicts, and its classes."""
        source = self.source()
        return source.target, source.classes

    def _event_column(self) -> str | None:
        """Return the column of ``Rows`` that counts events, if there is one."""
        return None

    def _watched_columns(self) -> list[str]:
        """Return the columns that a site can leave empty without refusing, unless ``is.na`` provides for that."""
        nullable = self._nullable()
        conditions = self.source()._conditions()
        expressions = [*conditions, *(term for terms in nullable.values() for term in terms)]
        handled = {name for expression in expressions for name in expression.tested_for_na()}
        return [name for name in dict.fromkeys([*self._filter_columns(), *nullable]) if name not in handled]

    def _nullable(self) -> Nullable:
        """Return the columns for which the rules of ``fl.data.row_rule`` can differ, with their terms."""
        return {}

    def _nullable_at(self, site: Site) -> Nullable:
        """Return ``_nullable`` under the site's rule."""
        return self._nullable() if row_rule.of_access(site.access) == row_rule.BY_TERM else {}

    def _with_row_rule(self, site: Site, model: Arrays) -> Site:
        """Return the site with the rule by which a model was fitted."""
        if row_rule.TENSOR in model or not self._nullable():
            return site
        return dataclasses.replace(site, access=dataclasses.replace(site.access, row_rule=row_rule.BY_COLUMN))

    def _read_rows(self, source: TableSource, site: Site, part: Part) -> Rows:
        return source.read_rows(site, part, self.optional_columns(), _nullable=self._nullable_at(site))

    def _derive(self, rows: Rows) -> Rows:
        """Add the columns that are computed from the table's."""
        return rows

    def __post_init__(self) -> None:
        convert_paths(self, "path")
        self.source()

    def read(self, site: Site, part: Part = "training") -> Rows:
        """Return a site's rows for the fit, or its test set.

        Raises:
            TaskError: If the site's data does not match the options.
        """
        rows = self._derive(self._read_rows(self.source(), site, part))
        self.check_rows(rows)
        return rows

    def _read_for_check(self, site: Site) -> Rows:
        """Return ``read(site)``, which the steps of one data check share."""
        return repeated_reads.read_once("rows", self, site, lambda: self.read(site))

    def survey(self, site: Site) -> Survey:
        """See ``Task``."""
        survey = self.source().survey(site)
        try:
            # Where privacy applies, a refusal must not depend on one record.
            if not (survey.refused or site.secret or site.access.is_lenient):
                self._read_for_check(site)
        except TaskError as err:
            problems = Problems()
            problems.add(err)
            return dataclasses.replace(survey, refused=problems.texts, _faults=problems.faults)
        return survey

    def data_summary(self, site: Site) -> DataSummary:
        """See ``Task``. The numbers of examples are those of the rows that a fit uses."""
        summary = self.source().data_summary(site)
        if summary.refused:
            return summary
        try:
            fitted, tested = self.read(site), self.read(site, "evaluation")
        except TaskError as err:
            return dataclasses.replace(summary, refused=(format_error(err),))
        coverage.warn_of_columns(self, fitted)
        notes = summary.notes
        for criterion, (rows, _), (more, _) in zip(self._criteria(), fitted._excluded, tested._excluded, strict=False):
            notes += (f"the criterion {criterion} excludes {counted(rows + more, 'row')}",)
        if dropped := fitted.dropped + tested.dropped:
            notes += (f"{counted(dropped, 'row has', 'rows have')} a missing value, and will be left out",)
        return dataclasses.replace(summary, training=len(fitted), evaluation=len(tested), notes=notes)

    def used_columns(self) -> tuple[str, ...]:
        return self.source().used_columns()

    def check_access(self, site: Site) -> None:
        self.source().check_access(site)

    def patients(self, site: Site, part: Literal["training", "evaluation"]) -> I64 | None:
        return self.source().patients(site, part)

    def person_ids(self, site: Site, part: Literal["training", "evaluation"]) -> I64 | None:
        return self.source().person_ids(site, part)

    def labels(self, source: Path | None) -> I64:
        return self.source().labels(source)

    def example_groups(self, source: Path | None) -> I64 | None:
        return self.source().example_groups(source)

    def example_column(self, source: Path | None, column: str) -> list[str]:
        return self.source().example_column(source, column)

    def write_shard(self, source: Path | None, indices: I64, directory: Path, *, columns: Sequence[str] = ()) -> None:
        self.source().write_shard(source, indices, directory, columns=columns)

    def model(self) -> NoReturn:
        """Refuse, because an analysis has no network."""
        raise TaskError(
            f"the task {type(self).__name__} is an analysis and has no network to train; its run file needs [analysis]",
            public=True,
        )

    def train_data(self, site: Site) -> NoReturn:
        self.model()

    def evaluation_data(self, site: Site) -> NoReturn:
        self.model()


def check_run_file(task: Task, name: str, *, has_table: bool) -> None:
    """Check that a run file has the table ``[analysis]`` exactly if its task is an analysis.

    Raises:
        ConfigError: If it does not.
    """
    if has_table and not isinstance(task, Analysis):
        raise ConfigError(
            f"[analysis] is set, but the task {name} is not derived from fl.analyses.Analysis",
            hint="leave the table out",
        )
    if isinstance(task, Analysis) and not has_table:
        raise ConfigError(f"the task {name} is an analysis, but the run file has no [analysis]", hint="add the table")
