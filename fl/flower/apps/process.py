"""Prepares the process in which a Flower app's ServerApp runs, whether it is confined or not."""

from __future__ import annotations

from collections.abc import Callable

from flwr.app import Context
from flwr.serverapp import Grid

from fl.errors import FLError
from fl.flower.apps import hooks
from fl.flower.apps.grid import AppGrid, Observation
from fl.flower.apps.resume import snapshots
from fl.flower.apps.seed import seeded
from fl.flower.apps.waiting import on_too_few_nodes
from fl.flower.wire import moved
from fl.flower.wire.legacy import poll_for_nodes, without_threads


def run_app(grid: AppGrid, context: Context, seed: bytes, call: Callable[[Grid, Context], Context]) -> Context:
    """Run an app with seeded generators, and with the hooks that report its strategy's results.

    Args:
        grid: The top of the app's Grid stack.
        context: The app's context.
        seed: The run's secret seed.
        call: Imports and runs the ServerApp.
    """

    def report(online: int, needed: int) -> None:
        if online < needed:
            grid.observe(Observation(kind="waiting", round=min(needed, 2**31 - 1)))

    def wait_for_nodes(count_nodes: Callable[[], int], needed: int, timeout_s: float) -> bool:
        def count() -> int:
            report(online := count_nodes(), needed)
            return online

        if not (has_enough := poll_for_nodes(count, needed, timeout_s)):
            grid.observe(Observation(kind="waiting"))
        return has_enough

    with (
        without_threads(wait_for_nodes),
        on_too_few_nodes(report),
        seeded(seed),
        snapshots.enabled(grid),
        hooks.observing(grid),
    ):
        return call(grid, context)


def failure_reason(err: BaseException) -> str:
    """Describe an app's exception as the reason for its run's failure."""
    if isinstance(err, FLError):
        return err.message_with_hint
    return moved.explain(err) or f"the ServerApp raised {type(err).__name__}: {err}"
