"""Run an unmodified Flower app, with its own ServerApp and strategy, on simulated sites and without Ray.

Called by ``fl sim run APP`` and exported by ``fl.simulation``. The app may use the Message API or the legacy API.
For run files and scenarios, use ``simulations.simulate``.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import ctypes
import os
import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from fl.config import check_range
from fl.errors import ConfigError
from simulations.engine.flower.result import AppResult

if TYPE_CHECKING:
    from flwr.clientapp import ClientApp
    from flwr.serverapp import ServerApp

__all__ = ["AppResult", "Backend", "simulate_app"]

T = TypeVar("T")

Backend = Literal["in-process", "ray"]


def simulate_app(
    app: Path | str | tuple[ServerApp, ClientApp],
    *,
    sites: int,
    run_config: Mapping[str, Any] | None = None,
    workers: int = 1,
    threads: int = 1,
    seed: int = 0,
    backend: Backend = "in-process",
    node_config: Mapping[str, Any] | None = None,
    journal: Path | str | None = None,
    ray_address: str | None = None,
    ray_gpus: float | None = None,
) -> AppResult:
    """Run a Flower app on simulated sites, whether it uses the Message API or the legacy API (``NumPyClient``).

    Args:
        app: The directory that contains its ``pyproject.toml``, or a ``(ServerApp, ClientApp)`` pair.
        sites: Number of nodes. Each ``node_config`` contains ``partition-id`` and ``num-partitions``.
        run_config: Overrides for the app's run config; the whole run config if ``app`` is a pair.
        workers: Number of client processes. With 1, clients run in this process while the ServerApp waits for them.
        threads: Number of torch threads per client.
        seed: Seeds the global generators of Python, NumPy and torch: for the app's import, for the ServerApp, and
            for each message to a client. Ray's ServerApp and clients are not seeded.
        backend: ``in-process``, or ``ray`` for Flower's own simulation, where ``workers`` is the number of CPUs
            of a local Ray instance. On an existing cluster, Flower uses all CPUs.
        node_config: Further entries of every node's ``node_config``. Not supported by Ray.
        journal: A new or empty directory in which to record the rounds, metrics and final model, for ``fl run report``.
            By default, nothing is written. Not supported by Ray.
        ray_address: With ``backend="ray"``, the cluster. By default ``RAY_ADDRESS``, or else a local instance.
        ray_gpus: With ``backend="ray"``, the GPUs per client: 1 or a fraction. By default none.

    Raises:
        ConfigError: If the directory is not a Flower app, a run config key is unknown, a number is out of range, or a
            strategy waits for more clients than ``sites``.
        JournalError: If ``journal`` is not empty. A simulated app cannot be resumed.
        StorageError: If the journal cannot be written.
        RunError: If the ServerApp raises. An exception in a ClientApp becomes an error reply, as in Flower.
        BusyError: If this process is already simulating an app.

    Guarantees:
        The same app, seed and ``threads`` give the same result for any ``workers``, provided that the app uses only
        seeded generators and depends on neither the clock nor the order of replies from ``pull_messages``. It works
        inside a running event loop, as in a notebook. All workers have exited when it returns.
    """
    check_range("sites", sites, at_least=1)
    check_range("workers", workers, at_least=1)
    check_range("threads", threads, at_least=1)
    check_range("seed", seed, at_least=0)
    if backend not in ("in-process", "ray"):
        raise ConfigError(f"unknown backend {backend!r}", hint="use in-process or ray")
    os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")
    from simulations.engine.flower.run import run_app

    source = Path(app) if isinstance(app, str | Path) else app
    return _call_outside_event_loop(
        lambda: run_app(
            source,
            sites=sites,
            run_config=run_config or {},
            workers=workers,
            threads=threads,
            seed=seed,
            backend=backend,
            node_config=node_config,
            journal=None if journal is None else Path(journal).absolute(),  # an app may change its directory
            ray_address=ray_address,
            ray_gpus=ray_gpus,
        )
    )


def _call_outside_event_loop(function: Callable[[], T]) -> T:
    """Call a function, in a new thread if this one runs an event loop, as in a notebook.

    An app may start its own event loop, and a thread can run only one.
    """
    if not _is_event_loop_running():
        return function()
    outcome: list[T] = []
    raised: list[BaseException] = []

    def call() -> None:
        try:
            outcome.append(function())
        except BaseException as err:
            raised.append(err)

    # Copy the caller's context, which a notebook uses to route output to the right cell.
    thread = threading.Thread(target=contextvars.copy_context().run, args=(call,), name="simulate-app")
    with _interruptible():
        thread.start()
        try:
            thread.join()
        except KeyboardInterrupt:
            number = ctypes.c_ulong(thread.ident or 0)
            ctypes.pythonapi.PyThreadState_SetAsyncExc(number, ctypes.py_object(KeyboardInterrupt))
            thread.join()
            raise
    if raised:
        raise raised[0]
    return outcome[0]


@contextlib.contextmanager
def _interruptible() -> Iterator[None]:
    """Make Ctrl-C raise immediately; ``asyncio.run`` would defer it to the next ``await``, after the simulation."""
    previous = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(previous):
        yield
        return
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous)


def _is_event_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
