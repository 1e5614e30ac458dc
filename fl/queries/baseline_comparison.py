"""A site's stored comparison of the federated model with its own, and the query that sums these over the sites."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any, ClassVar

from fl.arrays import I64, Arrays
from fl.config import load, to_dict
from fl.errors import ConfigError, TaskError
from fl.metrics.estimates import MIN_UNITS, NO_VARIATION, LocalComparison, Units
from fl.protocol.operations import DIFFERENCES
from fl.queries import suppression
from fl.queries.base import HEAD, Query
from fl.queries.evaluation import subject_of
from fl.queries.intervals import MAX_METRICS, Reader, Writer
from fl.queries.limbs import COUNT_DIGITS, FLOAT_SUM
from fl.queries.observation import read_json, save_json
from fl.tasks.base import Site, Task
from fl.tasks.data.survey import Survey
from fl.tasks.interface.state import SiteState
from fl.tasks.interface.training import TrainingConfig

RESULT = "baseline-comparison"
FORMAT = 1


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Cells:
    """The smallest non-zero counts behind one comparison, for the owner's ``data.min_cell``."""

    units: int
    """The informative patients or rows."""
    people: int
    """The same, or fewer if a class has fewer of the people whom the owner identifies."""
    errors: int
    """The same, or fewer if either model has fewer hits or errors in a class."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteComparison:
    """The federated and the local model on one site's evaluation set. Nothing in it is suppressed."""

    format: int = FORMAT
    model: str
    """The digest of the federated model."""
    initial_model: str = ""
    """The digest of the model from which the local one started; empty if there is none."""
    rounds: int = 0
    """The rounds of the local training."""
    units: Units = dataclasses.field(default_factory=Units)
    metrics: dict[str, LocalComparison] = dataclasses.field(default_factory=dict)
    """The main metric is first."""
    cells: dict[str, Cells] = dataclasses.field(default_factory=dict)
    directions: dict[str, str] = dataclasses.field(default_factory=dict)
    is_selected: bool = False
    """Whether the data of the comparison has also chosen a model or a threshold."""
    chosen_round: int | None = None
    """The round of the local model, if the site's validation chose it."""
    threshold: float | None = None
    """That of the local model, if it has one."""
    failure: str = ""
    """Why there is no comparison. It quotes no record."""

    def save(self, state: SiteState) -> None:
        """Store the comparison among the results of the site's state."""
        save_json(state, RESULT, to_dict(self))

    @classmethod
    def read(cls, state: SiteState) -> SiteComparison | None:
        """Return the stored comparison; ``None`` if there is none, or it is damaged or of a later format."""
        try:
            fields = read_json(state, RESULT)[0]
            return load(cls, fields) if fields.get("format") == FORMAT else None
        except (ValueError, AttributeError, RecursionError, ConfigError):
            return None


@dataclasses.dataclass(frozen=True, kw_only=True)
class SiteDifferences(Query):
    """Each site's weight w, w·d and w²·v, where d is its difference between the models and v the variance of d.

    Each metric's sums are asked for only once the centre knows how many sites contribute to them.
    """

    model: str
    initial_model: str
    counted: tuple[str, ...] = ()
    """The metrics for which a site reports only whether it would contribute."""
    metrics: tuple[str, ...] = ()
    with_values: tuple[str, ...] = ()
    """Those of ``metrics`` for which it also sends w times the federated model's value."""
    is_test: bool | None = None
    """Whether the comparison was made on the test set, to which the owner's minimum counts then apply."""
    version: int = 2

    kind: ClassVar[str] = DIFFERENCES
    is_short: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if len(self.counted) + len(self.metrics) > MAX_METRICS:
            raise ConfigError("the query for the baseline has too many metrics", public=True)

    @property
    def size(self) -> int:
        per_metric = 3 * COUNT_DIGITS + 3 * FLOAT_SUM
        return HEAD + COUNT_DIGITS * (2 + 2 * len(self.counted)) + per_metric * len(self.metrics)

    @property
    def subjects(self) -> tuple[str, ...]:
        """Both models. The local ones follow from the initial model, so two runs from it may have the same."""
        return tuple(subject_of(digest, is_test=self.is_test) for digest in (self.model, self.initial_model))

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        stored = SiteComparison.read(site.state)
        if stored is None or stored.model != self.model or stored.initial_model not in ("", self.initial_model):
            raise TaskError("the site has not compared this model with its own", public=True)
        units = stored.units
        suppression.check_size(Survey(rows=units.count), suppression.min_cell_of(site))
        allowed = dict(_allowed(stored, site))
        writer = Writer(units.rows)
        writer.count(units.count)
        writer.count(units.sites_with_patients)
        for name in self.counted:
            writer.count(int(name in allowed))
            writer.count(int(_has_small_errors(name, stored, site)))
        for name in self.metrics:
            comparison = allowed.get(name, LocalComparison())
            weight = units.rows if name in allowed else 0
            writer.count(int(name in allowed))
            writer.count(weight)
            writer.count(stored.cells[name].units - 1 if name in allowed else 0)
            writer.number(weight * (comparison.difference.value or 0.0))
            writer.number((weight * (comparison.difference.standard_error or 0.0)) ** 2)
            writer.number(weight * (comparison.federated or 0.0) if name in self.with_values else 0.0)
        return writer.answer()

    def read(self, sum_P: I64) -> dict[str, Any]:
        reader = Reader(sum_P)
        found = {"rows": reader.rows, "units": reader.count(), "sites_with_patients": reader.count()}
        counts = {}
        withheld = []
        for name in self.counted:
            counts[name] = reader.count()
            if reader.count():
                withheld.append(name)
        metrics = {}
        for name in self.metrics:
            metrics[name] = {
                "sites": reader.count(),
                "weight": reader.count(),
                "df": reader.count(),
                "difference": reader.number(),
                "variance": reader.number(),
                "federated": reader.number(),
            }
        return {**found, "counts": counts, "withheld": withheld, "metrics": metrics}


def _has_small_errors(name: str, stored: SiteComparison, site: Site) -> bool:
    """Whether an unmasked site withholds a comparison because of its results, which would bias the others' mean."""
    cells = stored.cells.get(name)
    min_cell = suppression.min_cell_of(site)
    return bool(cells and min_cell > 1 and not site.access.is_masked and cells.errors < min_cell <= cells.people)


def _allowed(stored: SiteComparison, site: Site) -> Iterator[tuple[str, LocalComparison]]:
    """Yield the comparisons that have a variance, and none of whose counts the site would suppress."""
    min_cell = suppression.min_cell_of(site)
    for name, cells in stored.cells.items():
        comparison = stored.metrics[name]
        smallest = cells.people if site.access.is_masked else cells.errors
        if comparison.difference.cause in ("", NO_VARIATION) and cells.units >= MIN_UNITS and smallest >= min_cell:
            yield name, comparison
