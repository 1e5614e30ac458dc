"""Makes the server of Flower's legacy API (``server_fn``, ``flwr.server.strategy``) call its Grid from one thread.

Flower sends each client's instruction from a thread pool, collects the results in a set, and polls for nodes in a
background thread. The order of the Grid calls, and of the terms of a floating-point sum, then differs between runs, so
neither a seed nor a replay reproduces the model. Everything else in Flower's compatibility layer runs unchanged.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import importlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from flwr.app import Message, MessageType, RecordDict
from flwr.common import Code
from flwr.common.constant import SUPERLINK_NODE_ID
from flwr.compat.common.recorddict_compat import (
    evaluateins_to_recorddict,
    fitins_to_recorddict,
    recorddict_to_evaluateres,
    recorddict_to_fitres,
)
from flwr.server import Server as Server
from flwr.server.compat.app_utils import _update_client_manager
from flwr.server.compat.grid_client_proxy import GridClientProxy
from flwr.server.strategy import Strategy as Strategy
from flwr.server.workflow import DefaultWorkflow as DefaultWorkflow
from flwr.serverapp import Grid

POLL_S = 1.0
"""Interval at which a client manager that waits for more nodes asks the Grid."""

DEFAULT_WAIT_S = 86400
"""Flower's default timeout of ``ClientManager.wait_for``."""

WaitForNodes = Callable[[Callable[[], int], int, float], bool]
"""Takes a function that counts the nodes, the required number and a timeout, and returns whether there are enough."""


def poll_for_nodes(count_nodes: Callable[[], int], required: int, timeout_s: float) -> bool:
    """Wait until enough nodes are online; return false after the timeout."""
    deadline = time.monotonic() + timeout_s
    while count_nodes() < required:
        if (left_s := deadline - time.monotonic()) <= 0:
            return False
        time.sleep(min(POLL_S, left_s))
    return True


@contextlib.contextmanager
def without_threads(wait_for_nodes: WaitForNodes = poll_for_nodes) -> Iterator[None]:
    """Send each legacy fit or evaluate phase as one ``send_and_receive``, and list nodes only when they are needed.

    Enter it before the app is imported, because a custom ``Server`` imports ``fit_clients`` by name.

    Args:
        wait_for_nodes: Implements the client manager's ``wait_for``.
    """
    track_nodes = functools.partial(_track_nodes, wait_for_nodes=wait_for_nodes)
    patches = (
        ("flwr.server.server", "fit_clients", _fit_clients),
        ("flwr.server.server", "evaluate_clients", _evaluate_clients),
        ("flwr.server.compat.app", "start_update_client_manager_thread", track_nodes),
        ("flwr.server.workflow.default_workflows", "start_update_client_manager_thread", track_nodes),
    )
    with contextlib.ExitStack() as stack:
        for module_name, name, replacement in patches:
            module = importlib.import_module(module_name)
            stack.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, replacement)
        yield


def _track_nodes(
    grid: Grid, client_manager: Any, wait_for_nodes: WaitForNodes
) -> tuple[threading.Thread, threading.Event, threading.Event]:
    """Replace ``start_update_client_manager_thread``. The thread that it must return has nothing to do."""
    stop, registered = threading.Event(), threading.Event()
    stop.set()
    # With ``stop`` set, this only makes ``num_available``, ``all`` and ``sample`` refresh the nodes, and returns.
    _update_client_manager(grid, client_manager, stop, registered)
    client_manager.num_available()
    original = client_manager.wait_for

    def wait_for(num_clients: int, *args: Any, **kwargs: Any) -> bool:
        timeout_s = args[0] if args else kwargs.get("timeout")
        timeout_s = DEFAULT_WAIT_S if timeout_s is None else timeout_s
        has_enough = wait_for_nodes(client_manager.num_available, num_clients, timeout_s)
        return has_enough and bool(original(num_clients, *args, **kwargs))

    client_manager.wait_for = wait_for
    thread = threading.Thread()
    thread.start()
    return thread, stop, registered


def _fit_clients(
    client_instructions: Sequence[tuple[Any, Any]], max_workers: int | None, timeout: float | None, group_id: int
) -> tuple[list[Any], list[Any]]:
    del max_workers  # there are no threads to limit
    return _call_clients(client_instructions, "fit", timeout, group_id)


def _evaluate_clients(
    client_instructions: Sequence[tuple[Any, Any]], max_workers: int | None, timeout: float | None, group_id: int
) -> tuple[list[Any], list[Any]]:
    del max_workers
    return _call_clients(client_instructions, "evaluate", timeout, group_id)


_METHODS: dict[str, tuple[str, Callable[..., RecordDict], Callable[[RecordDict], Any]]] = {
    "fit": (MessageType.TRAIN, fitins_to_recorddict, functools.partial(recorddict_to_fitres, keep_input=True)),
    "evaluate": (MessageType.EVALUATE, evaluateins_to_recorddict, recorddict_to_evaluateres),
}
"""A ``ClientProxy`` method's message type, and the conversions of its instruction and its result."""


def _call_clients(
    instructions: Sequence[tuple[Any, Any]], method: str, timeout: float | None, group_id: int
) -> tuple[list[Any], list[Any]]:
    """Return Flower's ``(results, failures)``, both in the order of the instructions.

    An exception of the Grid propagates, whereas Flower would count it as the failure of a client.
    """
    message_type, encode, decode = _METHODS[method]
    proxies = [(proxy, ins) for proxy, ins in instructions if type(proxy) is GridClientProxy]
    replies: dict[int, collections.deque[Message]] = collections.defaultdict(collections.deque)
    if proxies:
        group = str(group_id) if group_id else ""
        messages = [
            Message(encode(ins, keep_input=True), proxy.node_id, message_type, ttl=timeout, group_id=group)
            for proxy, ins in proxies
        ]
        for reply in proxies[0][0].grid.send_and_receive(messages):
            replies[reply.metadata.src_node_id].append(reply)
    results: list[Any] = []
    failures: list[Any] = []
    for proxy, ins in instructions:
        try:
            if type(proxy) is GridClientProxy:
                # SuperLink sends the error reply for an expired message under its own ID.
                result = decode(_next_content(replies[proxy.node_id] or replies[SUPERLINK_NODE_ID]))
            else:  # the app's own proxy, which may do anything
                result = getattr(proxy, method)(ins, timeout=timeout, group_id=group_id)
        except Exception as err:
            failures.append(err)
        else:
            (results if result.status.code == Code.OK else failures).append((proxy, result))
    return results, failures


def _next_content(replies: collections.deque[Message]) -> RecordDict:
    """Remove the first reply and return its content, or raise the error of Flower's ``GridClientProxy``."""
    if not replies:
        raise ValueError("Expected one Message but got: 0")
    reply = replies.popleft()
    if reply.has_error():
        raise ValueError(
            f"Message contains an Error (reason: {reply.error.reason}). "
            "It originated during client-side execution of a message."
        )
    return reply.content
