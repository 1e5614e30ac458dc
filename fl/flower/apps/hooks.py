"""Reports what a Flower app's strategies compute, which its messages do not show: aggregated metrics and the model.

The methods are wrapped on the classes, including every subclass that the app defines later, so strategy objects stay
unchanged and can be pickled. When such methods call each other, as in a wrapper strategy or through ``super()``, only
the outermost call is reported.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import numbers
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal

import numpy as np
from flwr.app import Array, ArrayRecord, MetricRecord
from flwr.serverapp import strategy as strategies
from flwr.serverapp.strategy import Strategy

from fl.flower.apps.contents import MAX_LIST_LENGTH
from fl.flower.apps.grid import AppGrid, Observation
from fl.flower.records import NUM_EXAMPLES
from fl.flower.wire import legacy

Method = Callable[..., Any]
Kind = Literal["trained", "evaluated", "evaluated_centrally"]

WORKFLOW_MODEL = "parameters"
"""The record of ``context.state`` in which ``DefaultWorkflow`` keeps the model."""

_NEED_EACH_UPDATE = (
    strategies.Bulyan,
    strategies.DifferentialPrivacyServerSideAdaptiveClipping,
    strategies.DifferentialPrivacyServerSideFixedClipping,
    strategies.FedMedian,
    strategies.FedTrimmedAvg,
    strategies.MultiKrum,
    strategies.QFedAvg,
)


@contextlib.contextmanager
def observing(grid: AppGrid) -> Iterator[None]:
    """Report to ``grid.observe`` what strategies compute, for the Message API and for the legacy API."""
    hooks = _Hooks(grid)
    wrappers: dict[type, dict[str, Callable[[Method], Method]]] = {
        Strategy: {
            "start": hooks.start,
            "configure_train": hooks.configure_train,
            "configure_evaluate": hooks.step(),
            "aggregate_train": hooks.aggregate_train,
            "aggregate_evaluate": hooks.step("evaluated"),
        },
        legacy.Strategy: {
            "configure_fit": hooks.step(),
            "configure_evaluate": hooks.step(),
            "aggregate_fit": hooks.step("trained", _second, _legacy_arrays),
            "aggregate_evaluate": hooks.step("evaluated", _with_loss),
            "evaluate": hooks.step("evaluated_centrally", _with_loss),
        },
        legacy.Server: {"fit": hooks.fit},
        legacy.DefaultWorkflow: {"__call__": hooks.workflow},
    }
    with contextlib.ExitStack() as stack:
        for base, methods in wrappers.items():
            _wrap_hierarchy(stack, base, methods)
        yield


class _Hooks:
    """Creates the wrappers. Each returns the result of the app's method unchanged."""

    def __init__(self, grid: AppGrid) -> None:
        self._grid = grid
        self._thread = threading.local()

    def step(
        self,
        kind: Kind | None = None,
        metrics_of: Method = lambda result: result,
        model_of: Method | None = None,
        *,
        is_method: bool = True,
    ) -> Callable[[Method], Method]:
        """Wrap a function of the round number. Without ``kind``, it only hides the calls that it makes.

        Args:
            kind: The kind of the observation.
            metrics_of: Returns the metrics in the function's result.
            model_of: Converts the first element of the result to the model.
            is_method: Whether the round number follows ``self``.
        """

        def wrap(method: Method) -> Method:
            def wrapper(*args: Any, **kwargs: Any) -> Any:
                if getattr(self._thread, "is_nested", False):
                    return method(*args, **kwargs)
                self._thread.is_nested = True
                try:
                    result = method(*args, **kwargs)
                finally:
                    self._thread.is_nested = False
                if kind:
                    number = next(iter(args[is_method:]), kwargs.get("server_round"))
                    metrics = _numeric(metrics_of(result))
                    model = model_of(result[0]) if model_of and isinstance(result, tuple | list) and result else None
                    self._grid.observe(Observation(kind=kind, round=_count(number), metrics=metrics, arrays=model))
                return result

            return wrapper

        return wrap

    def configure_train(self, method: Method) -> Method:
        """Wrap ``Strategy.configure_train``, and report before any training if a ``SecureGrid`` would not do for it."""
        step = self.step()(method)

        def wrapper(strategy: object, *args: Any, **kwargs: Any) -> Any:
            grid = next(iter(args[3:]), kwargs.get("grid"))
            if getattr(grid, "replies_with_mean", False) and _needs_each_update(strategy):
                self._grid.observe(Observation(kind="compared"))
            return step(strategy, *args, **kwargs)

        return wrapper

    def aggregate_train(self, method: Method) -> Method:
        """Wrap ``Strategy.aggregate_train``, and report if the one reply of a ``SecureGrid`` would not do for it."""
        step = self.step("trained", _second, _record)(method)

        def wrapper(strategy: object, *args: Any, **kwargs: Any) -> Any:
            replies = next(iter(args[1:]), kwargs.get("replies"))
            is_single = isinstance(replies, list) and len(replies) == 1
            if is_single and _needs_each_update(strategy):
                self._grid.observe(Observation(kind="compared"))
            return step(strategy, *args, **kwargs)

        return wrapper

    def start(self, method: Method) -> Method:
        """Wrap ``Strategy.start``, or an override with any signature."""

        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if (bound := _bind(method, args, kwargs)) is None or "num_rounds" not in bound.arguments:
                result = method(*args, **kwargs)
            else:
                if callable(evaluate := bound.arguments.get("evaluate_fn")):
                    observed = self.step("evaluated_centrally", is_method=False)(evaluate)
                    bound.arguments["evaluate_fn"] = functools.wraps(evaluate, updated=())(observed)
                self._plan(bound.arguments["num_rounds"], bound.arguments.get("initial_arrays"))
                result = method(*bound.args, **bound.kwargs)
            self._finish(getattr(result, "arrays", None))
            return result

        return wrapper

    def fit(self, method: Method) -> Method:
        """Wrap the loop of the legacy ``Server``."""

        def wrapper(server: Any, *args: Any, **kwargs: Any) -> Any:
            self._plan(next(iter(args), kwargs.get("num_rounds")), None)
            result = method(server, *args, **kwargs)
            self._finish(_legacy_arrays(getattr(server, "parameters", None)))
            return result

        return wrapper

    def workflow(self, method: Method) -> Method:
        """Wrap the loop of the legacy ``DefaultWorkflow``."""

        def wrapper(*args: Any, **kwargs: Any) -> Any:
            context: Any = next(iter(args[2:]), kwargs.get("context"))
            if not hasattr(context, "config"):  # Flower refuses it
                return method(*args, **kwargs)
            self._plan(context.config.num_rounds, None)
            result = method(*args, **kwargs)
            self._finish(context.state.array_records.get(WORKFLOW_MODEL))
            return result

        return wrapper

    def _plan(self, rounds: object, arrays: object) -> None:
        self._grid.observe(Observation(kind="planned", round=_count(rounds), arrays=_record(arrays)))

    def _finish(self, arrays: object) -> None:
        self._grid.observe(Observation(kind="finished", arrays=_record(arrays)))


def _needs_each_update(strategy: object) -> bool:
    has_own_weights = getattr(strategy, "weighted_by_key", NUM_EXAMPLES) != NUM_EXAMPLES
    return has_own_weights or isinstance(strategy, _NEED_EACH_UPDATE)


def _wrap_hierarchy(stack: contextlib.ExitStack, base: type, methods: Mapping[str, Callable[[Method], Method]]) -> None:
    """Wrap methods in a class and in all its present and future subclasses, until the stack is closed."""
    installed: set[Method] = set()

    def replace(cls: type, name: str, value: object) -> None:
        if name in vars(cls):
            stack.callback(setattr, cls, name, vars(cls)[name])
        else:
            stack.callback(delattr, cls, name)
        setattr(cls, name, value)

    def wrap_class(cls: type) -> None:
        for name, wrap in methods.items():
            method = inspect.getattr_static(cls, name, None)  # it may come from a mixin
            if inspect.isfunction(method) and method not in installed and not hasattr(method, "__isabstractmethod__"):
                installed.add(wrapper := functools.wraps(method)(wrap(method)))
                replace(cls, name, wrapper)
        subclasses: list[type] = cls.__subclasses__()
        for subclass in subclasses:
            wrap_class(subclass)

    def init_subclass(cls: type, /, **kwargs: Any) -> None:
        super(base, cls).__init_subclass__(**kwargs)  # type: ignore[arg-type]
        wrap_class(cls)

    wrap_class(base)
    replace(base, "__init_subclass__", classmethod(init_subclass))


def _bind(method: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> inspect.BoundArguments | None:
    try:
        bound = inspect.signature(method).bind(*args, **kwargs)
    except TypeError:  # the call itself raises it
        return None
    bound.apply_defaults()
    return bound


def _count(value: object) -> int:
    return min(max(0, int(value)), 2**31 - 1) if isinstance(value, numbers.Integral) else 0


def _record(arrays: object) -> ArrayRecord | None:
    return arrays if isinstance(arrays, ArrayRecord) else None


def _second(result: object) -> object:
    """Return the metrics of ``(model, metrics)``."""
    return result[1] if isinstance(result, tuple | list) and len(result) == 2 else None


def _with_loss(result: object) -> object:
    """Merge the legacy ``(loss, metrics)``."""
    if not isinstance(result, tuple | list) or len(result) != 2:
        return None
    loss, metrics = result
    return {**(metrics if isinstance(metrics, Mapping) else {}), **({} if loss is None else {"loss": loss})}


def _numeric(metrics: object, depth: int = 3) -> MetricRecord | None:
    """Copy the numbers of a mapping. Legacy strategies also return text, NumPy values, tensors and mappings."""
    if not isinstance(metrics, Mapping):
        return None
    record = MetricRecord()
    for name, value in metrics.items():
        if isinstance(value, str | bytes | bool | np.bool_):
            continue
        with contextlib.suppress(TypeError, ValueError, OverflowError, RuntimeError):
            if isinstance(value, Mapping):
                if depth and (nested := _numeric(value, depth - 1)):
                    record.update({f"{name}.{key}": each for key, each in nested.items()})
            elif isinstance(value, list | tuple) or (getattr(value, "ndim", 0) == 1 and len(value) > 1):
                record[str(name)] = [float(item) for item in value[: MAX_LIST_LENGTH + 1]]
            else:
                record[str(name)] = float(value.item() if hasattr(value, "item") else value)
    return record


def _legacy_arrays(parameters: Any) -> ArrayRecord | None:
    """Convert legacy ``Parameters``, whose arrays are named by their position."""
    tensors = getattr(parameters, "tensors", None)
    if not isinstance(tensors, list) or not all(isinstance(tensor, bytes) for tensor in tensors):
        return None
    stype = str(parameters.tensor_type)
    return ArrayRecord({str(n): Array(dtype="", shape=(), stype=stype, data=data) for n, data in enumerate(tensors)})
