"""The methods that a task opts in to with a class keyword: ``evaluate`` and ``site_weight``.

``Task`` does not define them, because a task may have a helper or an option with one of these names.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from fl.arrays import F64
from fl.data import data_warnings
from fl.errors import FaultError, TaskError
from fl.metrics import combining, example_parts, pooled

ARGUMENTS = {"evaluate": ("model", "data"), "site_weight": ("data",)}

MAX_WEIGHT = 10**9


def declare(cls: Any, method: str, *, is_used: bool) -> None:
    """Record a class keyword, or raise a ``TaskError`` if the class lacks the method."""
    if is_used:
        arguments = ARGUMENTS[method]
        is_plain = inspect.isfunction(inspect.getattr_static(cls, method, None))
        try:
            inspect.signature(getattr(cls, method)).bind(*(("self", *arguments) if is_plain else arguments))
        except (AttributeError, TypeError) as err:
            problem = f"the task {cls.__name__} has {method}=True, but no method {method}(self, {', '.join(arguments)})"
            raise TaskError(problem, hint="define it, or remove the keyword", public=True) from err
    setattr(cls, f"_uses_{method}", is_used)


def uses(task: Any, method: str) -> bool:
    """Whether a task, or the task that it wraps, has opted in to a method."""
    return getattr(task, f"_uses_{method}", False)


def methods_of(task: Any) -> tuple[str, ...]:
    """Return the methods that a task has opted in to."""
    return tuple(method for method in ARGUMENTS if uses(task, method))


def check_private(methods: Sequence[str]) -> None:
    """Refuse these methods under differential privacy, with a ``TaskError``."""
    if methods:
        raise TaskError(
            f"[privacy] cannot use the task's {methods[0]} method, because one record's effect on it has no bound",
            hint="leave the method out; a private run measures each record with loss and record_metrics",
            public=True,
        )


def check_equal_time(methods: Sequence[str]) -> None:
    """Refuse a stated weight where the centre would compute a site's number of batches from it."""
    if "site_weight" in methods:
        problem = 'round.work = "equal_time" needs each site\'s number of examples, but the task states a site_weight'
        raise TaskError(problem, hint="leave one of them out, or add [secagg]", public=True)


def weight(task: Any, data: Any) -> int | None:
    """Return the weight that a task states for a site's training set, if it states any."""
    if not uses(task, "site_weight"):
        return None
    stated = task.site_weight(_as_given(data))
    try:
        number = float(stated)
    except (TypeError, ValueError, RuntimeError):
        number = math.nan
    if not (1 <= number <= MAX_WEIGHT and number.is_integer()):
        problem = f"the task's site_weight method did not return a whole number from 1 to {MAX_WEIGHT:,}"
        error = TaskError if data_warnings.hides_records() else FaultError
        raise error(problem, hint="return a count, such as that of the training nodes", public=True)
    return int(number)


def evaluate(
    task: Any, model: Any, data: Any, num_examples: int, names: Sequence[str]
) -> tuple[dict[str, float], dict[str, float]]:
    """Call a task's ``evaluate``. Return its metrics and their sums; ``names`` are those of ``evaluation.metrics``."""
    if isinstance(data, Mapping):
        problem = "the evaluation data is a dictionary, whose examples cannot be counted"
        raise TaskError(problem, hint="return a dataset, a DataLoader, or a tuple of arrays", public=True)
    return split_metrics(task.evaluate(model, _as_given(data)), num_examples, names)


def split_metrics(
    returned: Mapping[str, Any], num_examples: int, names: Sequence[str], site_means: Collection[str] = ()
) -> tuple[dict[str, float], dict[str, float]]:
    """Return the site's value of each of a user's metrics, and the sums that ``fl.metrics.combining`` needs.

    ``site_means`` may be no means over examples, whatever their names suggest.
    """
    built_in = (*pooled.of_classes(names), *(name for name in names if name in pooled.REGRESSION_METRICS))
    ratios = _as_ratios(returned, num_examples)
    values = {str(name): value for name, value in returned.items()}
    metrics: dict[str, float] = {}
    sums: dict[str, float] = {}
    for name, (above, below) in ratios.items():
        if name in built_in:
            continue
        is_pair = isinstance(values[name], tuple)
        is_number = not (is_pair or _has_one_for_each(values[name], num_examples))
        if is_number and (name in site_means or combining.is_known_non_mean(name)):
            if name in names and name not in pooled.derivable(names):
                problem = f"evaluation.metrics has {name}, but evaluate returns a number, which cannot be pooled"
                hint = "return a pair of sums (numerator, denominator), or leave it out of evaluation.metrics"
                raise FaultError(problem, hint=hint, public=True, key="evaluation.metrics")
            if name in names:  # it is computed from the model's outputs instead
                continue
            sums |= combining.markers([name])
        elif name in names or below != num_examples:
            sums |= {f"{name}/above": above, f"{name}/below": below}
        if below:
            metrics[name] = above / below
    return metrics, sums


def _as_given(data: Any) -> Any:
    return data.tensors if hasattr(data, "_is_from_arrays") else data


def _as_ratios(returned: Mapping[str, Any], num_examples: int) -> dict[str, tuple[float, float]]:
    problem = "the task's evaluate method did not return a mapping from names to means or to pairs of sums"
    if not hasattr(returned, "items"):
        hint = 'end it with return {"loss": loss, "dice": (numerator, denominator)}'
        raise TaskError(problem, hint=hint, public=True)
    ratios = {}
    for name, value in returned.items():
        try:
            if name in example_parts.GROUP_KEYS and isinstance(value, tuple):  # as a ratio, it would leave the site
                if len(value) != num_examples:
                    raise ValueError("not one patient for each example")
                _collect_patients(list(value))
            elif name in example_parts.GROUP_KEYS and _has_one_for_each(value, num_examples):
                _collect_patients(value)
            else:
                ratios[str(name)] = _as_ratio(str(name), value, num_examples)
        except (TypeError, ValueError, RuntimeError) as err:
            hint = "return one value for each example, or each of its numbers under a name of its own"
            raise TaskError(f"{problem}: {str(name)!r:.80} is neither", hint=hint, public=problem) from err
    return ratios


def _as_ratio(name: str, value: Any, num_examples: int) -> tuple[float, float]:
    """Return the sums of a mean, a pair of sums, or either of these for each example."""
    parts = value if isinstance(value, tuple) else (value,)
    if not all(_has_one_for_each(part, num_examples) for part in parts):
        above, below = value if isinstance(value, tuple) else (float(value) * num_examples, num_examples)
        if num_examples == 1 and (examples := example_parts.for_values()):
            examples.values[name] = np.array([float(above)]), np.array([float(below)])
        return float(above), float(below)
    above_N, below_N = map(_as_vector, value if isinstance(value, tuple) else (value, np.ones(num_examples)))
    if examples := example_parts.for_values():
        examples.values[name] = above_N, below_N
    return float(above_N.sum()), float(below_N.sum())


def _has_one_for_each(value: Any, num_examples: int) -> bool:
    shape = (len(value),) if isinstance(value, list) else tuple(getattr(value, "shape", ()))
    return shape in ((num_examples,), (num_examples, 1))


def _as_vector(values: Any) -> F64:
    if isinstance(values, list):
        return np.array([float(value) for value in values])
    return np.asarray(values.detach().cpu().double() if hasattr(values, "detach") else values, np.float64).reshape(-1)


def _collect_patients(values: Any) -> None:
    if examples := example_parts.for_values():
        listed = values if isinstance(values, list) else np.asarray(values.tolist(), object).reshape(-1).tolist()
        examples.patients_N = np.array([str(value.item() if hasattr(value, "item") else value) for value in listed])
