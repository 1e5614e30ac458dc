"""Flower's SuperLink, whose requests pass only those layers that do something for them.

Each of its nine layers (flwr 1.41) starts a task and a stream for every request, also where it then looks at the path
and passes the request on: more work than all that the request asks for. What a layer does, it does as before.

And before most questions about a run it looks for tasks whose heartbeat is overdue, with two ``UPDATE`` statements that
take the database's one lock for writing. They are overdue after 30 s or more, so one look a second finds them as well.

Its executor asks for tasks at intervals. Here the answer that there is none is held until a run is started, a second at
most, so that a run begins at once and an idle centre is asked no more often.
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import math
import os
import time
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from flwr.superlink.cli.flower_superlink import flower_superlink
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware

Scope = MutableMapping[str, Any]
App = Callable[[Scope, Any, Any], Awaitable[None]]
Needs = Callable[[Scope], bool]

SWEEP_EVERY_S = 1.0
HOLD_S = 1.0
START_RUN, ACQUIRE_TASK = "/v1/control/start-run", "/v1/runtime/acquire-task"
LOOKUPS = {"get_protobuf_request", "VersionDependency", "get_linkstate", "get_runtime_state", "get_runtime_handlers"}
"""What Flower's routes depend on that waits for nothing."""


def main() -> None:
    """Be ``flower-superlink``, with the arguments of this process."""
    spare_layers()
    spare_sweeps()
    spare_threads()
    hold_polls()
    gc.freeze()  # what is imported stays, and need not be searched for garbage again and again
    flower_superlink()


def spare_layers() -> None:
    """Have Flower's application pass requests by the layers that do nothing for them."""
    module: Any = importlib.import_module("flwr.superlink.main")
    layers = module._get_middleware
    module._get_middleware = lambda: [_Layer.of(layer) for layer in layers()]


def spare_sweeps() -> None:
    """Have Flower look for overdue tasks once in ``SWEEP_EVERY_S`` at most."""
    state: Any = importlib.import_module("flwr.supercore.corestate.sql_corestate").SqlCoreState
    sweep, swept_at = state._cleanup_expired_task_tokens, -math.inf

    def when_due(self: Any) -> None:
        nonlocal swept_at
        if time.monotonic() - swept_at >= SWEEP_EVERY_S:
            sweep(self)
            swept_at = time.monotonic()

    state._cleanup_expired_task_tokens = when_due


def spare_threads() -> None:
    """Have FastAPI (0.138) call ``LOOKUPS`` at once, and not each in a thread, four times a request."""
    module: Any = importlib.import_module("fastapi.dependencies.utils")

    async def call(dependency: Callable[..., Any], /, **given: Any) -> Any:
        if getattr(dependency, "__name__", type(dependency).__name__) in LOOKUPS:
            return dependency(**given)
        return await run_in_threadpool(dependency, **given)

    module.run_in_threadpool = call


def hold_polls() -> None:
    """Have the executor's questions for a task wait for a run."""
    module: Any = importlib.import_module("flwr.superlink.main")
    layers = module._get_middleware
    module._get_middleware = lambda: [Middleware(_long_poll), *layers()]


def _long_poll(app: App) -> App:
    """The empty answer is held, not the question: no task is claimed for an executor that has died meanwhile."""
    started = asyncio.Event()

    async def layer(scope: Scope, receive: Any, send: Any) -> None:
        async def held(message: Scope) -> None:
            if (b"content-length", b"0") in message.get("headers", ()):
                ends = [asyncio.ensure_future(it) for it in (started.wait(), _hung_up(receive))]
                await asyncio.wait(ends, timeout=HOLD_S, return_when=asyncio.FIRST_COMPLETED)
                for end in ends:
                    end.cancel()
                started.clear()
            await send(message)

        await app(scope, receive, held if scope.get("path") == ACQUIRE_TASK else send)
        if scope.get("path") == START_RUN:
            started.set()

    return layer


async def _hung_up(receive: Any) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


def _under(path: str, plugin: str = "") -> Needs:
    """Requests below a path; with the name of a plugin only if SuperLink has it."""

    def needs(scope: Scope) -> bool:
        return scope["path"].startswith(path) and not (plugin and getattr(scope["app"].state, plugin, None) is None)

    return needs


NEEDS: dict[str, Needs] = {
    "ControlSensitiveResponseMiddleware": _under("/v1/control/"),
    "ControlAuthenticationMiddleware": _under("/v1/control/"),
    "ControlLicenseMiddleware": _under("/v1/control/"),
    "ControlEventLogMiddleware": _under("/v1/control/", "control_event_log_plugin"),
    "NodeAuthMiddleware": _under("/v1/fleet/"),
    "FleetEventLogMiddleware": _under("/v1/fleet/", "fleet_event_log_plugin"),
    "RuntimeTracingMiddleware": lambda _: os.environ.get("FLWR_TRACING_ENABLED") == "1",
}
"""Flower's layers that pass on all other requests as they are. A layer that is not named here sees every request."""


class _Layer:
    """A layer of Flower's, left out for requests that it would pass on.

    Args:
        app: What lies below.
        layer: Makes the layer.
        needs: Tells for which requests.
    """

    def __init__(self, app: App, layer: Any, needs: Needs) -> None:
        self._below, self._needs = app, needs
        self._layer: App = layer.cls(app, *layer.args, **layer.kwargs)

    async def __call__(self, scope: Scope, receive: Any, send: Any) -> None:
        is_needed = scope["type"] != "http" or self._needs(scope)
        await (self._layer if is_needed else self._below)(scope, receive, send)

    @classmethod
    def of(cls, layer: Any) -> Any:
        """The same entry of the list of layers, with its condition if it has one."""
        needs = NEEDS.get(layer.cls.__name__)
        return type(layer)(cls, layer=layer, needs=needs) if needs else layer
