"""Evaluates a model example by example, and keeps its influences at the site until a second model has been evaluated.

Two models may need different task options, so each gets a request of its own, which the owner's policy checks.

Shape letters: N examples, U units.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from fl.arrays import F64, I64
from fl.errors import TaskError
from fl.metrics import example_parts, unit_influence
from fl.metrics.example_parts import Values
from fl.metrics.unit_influence import Influence, Rows
from fl.queries import suppression
from fl.queries.evaluation import SelfEvaluating
from fl.tasks.base import Site, Task
from fl.tasks.interface.state import SiteState
from fl.tasks.user_code import seeds

if TYPE_CHECKING:
    from fl.tasks.trainer.loop import EvaluationResult

INFLUENCES = "fedfleet.influences"
"""The name of the stored influences among the results of the site's state."""

TOLERANCE = 1e-3
"""How far, relative to its values, a metric may differ from the one that its examples add up to."""

OTHER_EXAMPLES = "the two models were not evaluated on the same examples in the same order"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """One evaluation at one site."""

    result: EvaluationResult
    rows: Rows
    has_patients: bool
    people: suppression.People
    """The people in the cells that the owner's ``data.min_cell`` protects."""
    varying: frozenset[str] = frozenset()
    """The metrics whose values cannot be paired with another model's, because their order is not fixed."""

    def alignment(self) -> str:
        """Return a digest that is equal for two evaluations of the same units, whatever the model."""
        rows = self.rows
        digest = hashlib.sha256(np.bincount(rows.units_N).tobytes())
        if rows.cells:
            digest.update(np.bincount(rows.units_N, rows.cells["actual"]).tobytes())
        if rows.regression:
            digest.update(np.bincount(rows.units_N, rows.regression[1]).astype(np.float32).tobytes())
        return digest.hexdigest()


def observe(task: Task, site: Site, asked: Sequence[str], evaluate: Callable[[], EvaluationResult]) -> Observation:
    """Call ``evaluate``, and return its result with the values of each example.

    Raises:
        TaskError: If the task does not name one patient for each example.
    """
    with example_parts.collecting(wants_values=True) as examples, suppression.counting_people(task, site) as people:
        result = evaluate()
    count = result.num_examples
    totals = unit_influence.totals_of(result.metrics, result.sums, count, asked)

    def valid(values: Values | None) -> Values:
        return {name: pair for name, pair in (values or {}).items() if _adds_up(name, pair, totals, count)}

    own_values = {} if examples.is_shuffled and examples.patients_N is None else valid(examples.values)
    is_named_elsewhere = examples.patients_N is None or examples.loop_values is not None
    patients_N = _patients_of_dataset(task, site, examples, count) if count and is_named_elsewhere else None
    has_known_order = examples.patients_N is not None or isinstance(task, SelfEvaluating)
    varying = frozenset() if has_known_order else _varying(examples, asked, evaluate)
    if patients_N is not None:  # the dataset's patients are not those of values in another order
        own_values = {name: pair for name, pair in own_values.items() if name not in varying}
    rows = Rows(
        units_N=np.arange(count) if patients_N is None else _numbered(patients_N),
        values=valid(examples.loop_values),
        cells=_joined_cells(examples.cells, count),
        regression=_joined_regression(examples.regression, count),
    )
    if examples.patients_N is None:
        rows = dataclasses.replace(rows, values={**rows.values, **own_values})
    elif examples.loop_values is None:
        rows = dataclasses.replace(rows, units_N=_numbered(examples.patients_N), values=own_values)
    else:
        rows = _with_own_order(rows, own_values, _numbered(examples.patients_N))
    has_patients = patients_N is not None or examples.patients_N is not None
    return Observation(result=result, rows=rows, has_patients=has_patients, people=people, varying=varying)


def _varying(
    first: example_parts.Examples, asked: Sequence[str], evaluate: Callable[[], EvaluationResult]
) -> frozenset[str]:
    """Repeat a user's own evaluation, and return the metrics whose values differ, as they do in another order."""
    values = _own_vectors(first, asked)
    if not values:
        return frozenset()
    with example_parts.paused(), example_parts.collecting(wants_values=True) as second:
        evaluate()
    again = _own_vectors(second, asked)

    def is_same(one: F64, other: F64) -> bool:
        tolerance = TOLERANCE * float(np.abs(one).mean())
        return one.shape == other.shape and np.allclose(one, other, rtol=TOLERANCE, atol=tolerance)

    return frozenset(name for name in values if not (name in again and all(map(is_same, values[name], again[name]))))


def _own_vectors(examples: example_parts.Examples, asked: Sequence[str]) -> dict[str, Sequence[F64]]:
    """Return by metric what the user's code has given for each example. The built-in loop's order is fixed."""
    outputs = [np.asarray(cells, np.float64) for batch in examples.cells for cells in batch.values()]
    outputs += [values_N for pair in examples.regression for values_N in pair]
    is_own = outputs and examples.loop_values is None
    return {**dict.fromkeys(asked if is_own else (), outputs), **examples.values}


def _numbered(patients_N: npt.NDArray[Any]) -> I64:
    return np.unique(patients_N, return_inverse=True)[1].astype(np.int64)


def _with_own_order(rows: Rows, own_values: Values, own_units_N: I64) -> Rows:
    """Join the built-in loop's rows with the values of a task's own evaluation, which may have another order.

    A metric needs only its own totals by patient, so each patient's totals go to one row. If the dataset does not
    name the same number of patients, those of the loop's rows are unknown.
    """
    if own_units_N.max(initial=-1) + 1 != rows.num_units:
        return Rows(units_N=own_units_N, values=own_values, cells={}, regression=None)
    first_rows_U = np.unique(rows.units_N, return_index=True)[1]

    def moved(values_N: F64) -> F64:
        totals_N = np.zeros(len(values_N))
        totals_N[first_rows_U] = np.bincount(own_units_N, values_N)
        return totals_N

    values = {name: (moved(above_N), moved(below_N)) for name, (above_N, below_N) in own_values.items()}
    return dataclasses.replace(rows, values={**rows.values, **values})


def _patients_of_dataset(
    task: Task, site: Site, examples: example_parts.Examples, count: int
) -> npt.NDArray[Any] | None:
    if of_complete_cases := getattr(task, "_evaluated_patients", None):  # an analysis
        named = of_complete_cases(site)
    else:
        named = seeds.identifiers(task.person_ids, site, "evaluation")
        if named is None:
            named = seeds.identifiers(task.patients, site, "evaluation")
    if named is None:
        return None
    patients_N = np.asarray(named)
    if patients_N.shape != (count,):
        raise TaskError("the task's patients method must return one patient for each evaluation example", public=True)
    return patients_N if examples.places_N is None else patients_N[examples.places_N]


def _adds_up(name: str, pair: tuple[F64, F64], totals: Mapping[str, float], count: int) -> bool:
    """Whether the values give the reported metric. Those of a batch-wise loss or of a task's own F1 do not."""
    for values_N, part in zip(pair, ("above", "below"), strict=True):
        total = totals.get(f"{name}/{part}", math.nan)
        if values_N.shape != (count,) or not abs(values_N.sum() - total) <= TOLERANCE * np.abs(values_N).sum():
            return False
    return True


def _joined_cells(batches: Sequence[Mapping[str, I64]], count: int) -> dict[str, I64]:
    """Return nothing unless each example has one finite prediction, unlike the tokens of a text."""
    if not batches or sum(len(batch["actual"]) for batch in batches) != count:
        return {}
    return {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0] if name != "finite"}


def _joined_regression(batches: Sequence[tuple[F64, F64]], count: int) -> tuple[F64, F64] | None:
    if not batches or sum(len(targets) for _, targets in batches) != count:
        return None
    predictions, targets = zip(*batches, strict=True)
    return np.concatenate(predictions), np.concatenate(targets)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StoredInfluences:
    """One model's influences. They hold no identifier."""

    model: str
    alignment: str
    influences: Mapping[str, Influence]
    facts: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Anything else that the comparison needs, as JSON data."""

    def save(self, state: SiteState) -> None:
        """Replace the influences in a site's state."""
        sizes = [[name, influence.num_informative] for name, influence in self.influences.items()]
        fields = {"model": self.model, "alignment": self.alignment, "sizes": sizes, "facts": self.facts}
        arrays = {str(place): influence.values_U for place, influence in enumerate(self.influences.values())}
        save_json(state, INFLUENCES, fields, arrays)

    @classmethod
    def read(cls, state: SiteState, model: str) -> StoredInfluences | None:
        """Return the influences in a site's state, if they are those of this model."""
        fields, arrays = read_json(state, INFLUENCES)
        if fields.get("model") != model:
            return None
        influences = {name: Influence(arrays[str(place)], size) for place, (name, size) in enumerate(fields["sizes"])}
        return cls(model=model, alignment=fields["alignment"], influences=influences, facts=fields["facts"])


def save_json(state: SiteState, name: str, fields: Mapping[str, Any], arrays: Mapping[str, Any] | None = None) -> None:
    """Save JSON data, and any arrays, as one result."""
    text = np.frombuffer(json.dumps(fields).encode(), np.uint8)
    state.save_result(name, {**(arrays or {}), "json": text})


def read_json(state: SiteState, name: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Invert ``save_json``. Both parts are empty if there is no such result."""
    arrays = state.result(name) or {}
    text = arrays.pop("json", None)
    return ({}, {}) if text is None else (json.loads(text.tobytes()), arrays)
