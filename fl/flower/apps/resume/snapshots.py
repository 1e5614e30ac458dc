"""Snapshots of an app inside Flower's ``Strategy.start``, which replace the recorded replies of its finished rounds.

A snapshot is taken between two rounds. It has the model, the metrics so far, the random generators, and every change
since the first round to the objects that the strategy and ``evaluate_fn`` can reach (``object_graph``). If one such
change cannot be restored, no snapshot is taken. A resumed app runs Flower's loop again, but the rounds in the snapshot
only return their stored results.

Snapshots are pickles. They are created and loaded only here, in the app's own process.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import inspect
import logging
from collections.abc import Callable, Iterator
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp.strategy import Strategy

from fl.flower.apps import seed
from fl.flower.apps.grid import AppGrid
from fl.flower.apps.resume.divergence import DivergenceError
from fl.flower.apps.resume.object_graph import ObjectGraph, UncapturableError

log = logging.getLogger(__name__)


@contextlib.contextmanager
def enabled(grid: AppGrid) -> Iterator[None]:
    """Make ``Strategy.start`` save a snapshot when the Grid wants one, and continue from the Grid's snapshot."""
    original = Strategy.start
    is_running = False

    @functools.wraps(original)
    def start(*args: Any, **kwargs: Any) -> Any:
        nonlocal is_running
        if is_running:  # a strategy within a round of another one, whose snapshots cover it
            return original(*args, **kwargs)
        call = inspect.signature(original).bind(*args, **kwargs)
        call.apply_defaults()
        arguments = call.arguments
        if arguments["evaluate_config"] is None:
            arguments["evaluate_config"] = ConfigRecord()
        loop = type(type(arguments["self"]).__name__, (_Loop,), {})(grid, dict(arguments))  # Flower logs the name
        arguments.update(self=loop, grid=loop, evaluate_fn=arguments["evaluate_fn"] and loop.evaluate)
        is_running = True
        try:
            return original(*call.args, **call.kwargs)
        finally:
            is_running = False

    Strategy.start = start  # type: ignore[method-assign]
    try:
        yield
    finally:
        Strategy.start = original  # type: ignore[method-assign]


@dataclasses.dataclass(slots=True)
class _Results:
    """What the finished rounds have returned to Flower's loop: the last model, and the metrics by step and round."""

    arrays: ArrayRecord | None = None
    metrics: dict[tuple[str, int], Any] = dataclasses.field(default_factory=dict)


class _Loop:
    """Stands in for the strategy and the Grid in Flower's loop.

    Args:
        store: The Grid that stores snapshots.
        arguments: The app's arguments to ``Strategy.start``.
    """

    def __init__(self, store: AppGrid, arguments: dict[str, Any]) -> None:
        self._store, self._arguments = store, arguments
        self._strategy, self._grid = arguments["self"], arguments["grid"]
        self._graph: ObjectGraph | None = None
        self._obstacle, self._has_warned = "", False
        self._results, self._round, self._restored_rounds = _Results(), 0, -1

    def __getattr__(self, name: str) -> Any:
        return getattr(self._strategy, name)

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, _: object) -> Any:
        self._round = server_round
        if server_round == 1:  # after the initial evaluation, which may have filled the app's caches
            self._begin(config)
        elif server_round > self._restored_rounds + 1 and self._store.wants_snapshot():
            self._save()
        return [] if self._is_restored else self._strategy.configure_train(server_round, arrays, config, self._grid)

    def configure_evaluate(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, _: object) -> Any:
        return [] if self._is_restored else self._strategy.configure_evaluate(server_round, arrays, config, self._grid)

    def send_and_receive(self, *args: Any, **kwargs: Any) -> Any:
        return [] if self._is_restored else self._grid.send_and_receive(*args, **kwargs)

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        if self._is_restored:
            return self._results.arrays, self._results.metrics["train", server_round]
        arrays, metrics = self._strategy.aggregate_train(server_round, replies)
        self._results.metrics["train", server_round] = metrics
        if arrays is not None:
            self._results.arrays = arrays
        return arrays, metrics

    def aggregate_evaluate(self, server_round: int, replies: Any) -> Any:
        return self._metrics("evaluate", self._strategy.aggregate_evaluate, server_round, replies)

    def evaluate(self, server_round: int, arrays: ArrayRecord) -> Any:
        return self._metrics("central", self._arguments["evaluate_fn"], server_round, arrays)

    @property
    def _is_restored(self) -> bool:
        return self._round <= self._restored_rounds

    def _metrics(self, step: str, compute: Callable[[int, Any], Any], server_round: int, argument: Any) -> Any:
        if not self._is_restored:
            self._results.metrics[step, server_round] = compute(server_round, argument)
        return self._results.metrics[step, server_round]

    def _begin(self, train_config: ConfigRecord) -> None:
        try:
            self._graph = ObjectGraph((*self._arguments.values(), train_config))
        except Exception as err:  # inspecting the app's objects must not fail the app
            self._obstacle = str(err)
        if (snapshot := self._store.load_snapshot()) is None:
            return
        try:
            if self._graph is None:
                raise UncapturableError(self._obstacle)
            self._restored_rounds, self._results, generators = self._graph.restore(snapshot)
        except UncapturableError as err:
            raise DivergenceError(f"the resumed app diverged from its snapshot: {err}") from err
        seed.restore_generators(generators)
        log.info("continuing from the snapshot after round %d", self._restored_rounds)

    def _save(self) -> None:
        snapshot = None
        try:
            if self._graph is not None:
                snapshot = self._graph.capture((self._round - 1, self._results, seed.generator_states()))
        except Exception as err:
            self._graph, self._obstacle = None, str(err)
        if snapshot is not None:
            self._store.save_snapshot(snapshot)
        elif not self._has_warned:
            self._has_warned = True
            log.warning("the app's recording cannot be replaced with snapshots, because %s", self._obstacle)
