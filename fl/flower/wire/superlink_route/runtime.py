"""The runner's client for the SuperNode's Runtime API.

Flower's ``flwr-clientapp`` claims a task, pulls its input, runs the app and pushes the reply. This client makes the
same calls, without running the app::

    acquire ──► begin ──► head ──► pull, pull, … ──► confirm ──► announce ──► push, push, … ──► finish
       │                   └─ available shortly after the task                 └─ the SuperNode now blocks on these
       └─ from here on, a heartbeat is needed every minute
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from typing import Any

import httpx
from flwr.common.constant import SubStatus
from flwr.proto.message_pb2 import ConfirmMessageReceivedRequest, ObjectTree, PullObjectRequest, PushObjectRequest
from flwr.proto.message_pb2 import Context as ContextProto
from flwr.proto.message_pb2 import Message as MessageProto
from flwr.proto.node_pb2 import Node
from flwr.proto.runtime_pb2 import (
    AcquireTaskRequest,
    PullAppMessagesRequest,
    PullTaskInputRequest,
    PushAppMessagesRequest,
    PushTaskOutputRequest,
    SendTaskHeartbeatRequest,
)
from flwr.supercore.constant import TASK_TOKEN_HEADER, TaskType
from flwr.supercore.interceptors import RuntimeVersionHttpInterceptor, SuperExecAuthHttpInterceptor
from flwr.supercore.runtime import RuntimeHttpClient

from fl.flower.wire.fleet import object_ids
from fl.flower.wire.messages import identify
from fl.flower.wire.task import Task as Task

RETRY_FOR_S = 20.0


class TaskGoneError(Exception):
    """The SuperNode no longer has the task, or refuses to continue it."""


class SuperNodeUnreachableError(Exception):
    """The SuperNode is unreachable."""


class RuntimeApi:
    """The SuperNode's Runtime API, for one task at a time.

    Args:
        address: ``host:port``.
        secret: The shared secret that the SuperNode requires for claiming tasks.
        ca: The CA certificate, as PEM, with which the SuperNode's certificate is verified.
    """

    def __init__(self, address: str, secret: bytes, ca: bytes) -> None:
        self._token = _Token()
        self._client = RuntimeHttpClient.from_server_address(
            address,
            insecure=False,
            root_certificates=ca,
            interceptors=[
                RuntimeVersionHttpInterceptor(component_name="fedfleet-runner"),
                SuperExecAuthHttpInterceptor(
                    master_secret=secret, protected_methods={"/flwr.proto.Runtime/AcquireTask"}
                ),
                self._token,
            ],
        )

    def acquire(self) -> Task | None:
        """Claim the oldest pending task, if any.

        Raises:
            SuperNodeUnreachableError: If the SuperNode doesn't answer.
            TaskGoneError: If it refuses the request.
        """
        self._token.value = ""
        request = AcquireTaskRequest(supported_task_types=[TaskType.CLIENT_APP, TaskType.AGENT_APP])
        response = self._call(self._client.AcquireTask, request, retry_for_s=0)
        if not response.HasField("task") or not response.token:
            return None
        found = response.task
        return Task(response.token, found.task_id, found.run_id, 0, found.type == TaskType.CLIENT_APP, found.fab_hash)

    def use(self, task: Task) -> None:
        """Use this task's token and identity for all further calls."""
        self._token.value = task.token
        identify(task.run_id, task.task_id, task.node_id)

    def begin(self, task: Task) -> tuple[Task, bytes, bytes]:
        """Start the task and pull its input.

        Returns:
            The task with its node id, the serialised context, and the app's bundle.
        """
        self.use(task)
        response = self._call(self._client.PullTaskInput, PullTaskInputRequest())
        task = dataclasses.replace(task, node_id=response.context.node_id, digest=response.run.fab_hash)
        self.use(task)
        return task, response.context.SerializeToString(), response.fab.content

    def head(self, task: Task) -> Task | None:
        """Return the task with its message's header, or ``None`` if the SuperNode has not stored it yet."""
        response = self._call(self._client.PullMessages, PullAppMessagesRequest())
        if not response.messages_list:
            return None
        (message, *_), (tree, *_) = response.messages_list, response.message_object_trees
        message.metadata.message_id = tree.object_id
        return dataclasses.replace(task, message=message.SerializeToString(), tree=tree.SerializeToString())

    def pieces(self, task: Task) -> list[str]:
        """Return the unique ids of the message's objects."""
        return object_ids(ObjectTree.FromString(task.tree))

    def pull(self, task: Task, object_id: str) -> bytes | None:
        """Pull one object; return ``None`` if the SuperNode has not received it yet."""
        request = PullObjectRequest(node=Node(node_id=task.node_id), run_id=task.run_id, object_id=object_id)
        response = self._call(self._client.PullObject, request)
        if not response.object_found:
            raise TaskGoneError("the SuperNode has no such object of the message")
        return response.object_content if response.object_available else None

    def confirm(self, task: Task) -> None:
        """Confirm receipt, so that the SuperNode deletes the message's objects."""
        node = Node(node_id=task.node_id)
        request = ConfirmMessageReceivedRequest(node=node, run_id=task.run_id, message_object_id=task.message_id)
        self._call(self._client.ConfirmMessageReceived, request)

    def heartbeat(self) -> None:
        """Extend the claim on the task by a minute."""
        if not self._call(self._client.SendTaskHeartbeat, SendTaskHeartbeatRequest()).success:
            raise TaskGoneError("the SuperNode has abandoned the task")

    def announce(self, message: bytes, tree: bytes) -> tuple[str, list[str]]:
        """Push the header of a reply.

        Returns:
            The session id, and the ids of the objects to push.
        """
        request = PushAppMessagesRequest(
            messages_list=[MessageProto.FromString(message)], message_object_trees=[ObjectTree.FromString(tree)]
        )
        response = self._call(self._client.PushMessages, request)
        return response.session_id, list(response.objects_to_push)

    def push(self, task: Task, session: str, object_id: str, content: bytes) -> bool:
        """Push one object of the reply; return ``False`` if the session no longer accepts it."""
        request = PushObjectRequest(
            node=Node(node_id=task.node_id),
            run_id=task.run_id,
            session_id=session,
            object_id=object_id,
            object_content=content,
        )
        return bool(self._call(self._client.PushObject, request).stored)

    def finish(self, context: bytes | None, failure: str) -> None:
        """Finish the task, with the app's updated context and the reason for a failure, if any."""
        request = PushTaskOutputRequest(
            context=ContextProto.FromString(context) if context else None,
            sub_status=SubStatus.FAILED if failure else SubStatus.COMPLETED,
            details=failure,
        )
        self._call(self._client.PushTaskOutput, request)

    def close(self) -> None:
        """Close the connection."""
        self._client.close()

    def _call(self, method: Callable[[Any], Any], request: object, retry_for_s: float = RETRY_FOR_S) -> Any:
        deadline = time.monotonic() + retry_for_s
        delay_s = 0.0
        while True:
            try:
                return method(request)
            except httpx.HTTPStatusError as err:
                if err.response.status_code not in (502, 503, 504):
                    detail = err.response.text[:256] or err.response.reason_phrase
                    raise TaskGoneError(f"the SuperNode refuses: {err.response.status_code} {detail}") from err
                problem: Exception = err
            except httpx.ConnectError as err:  # it has exited, and lost the task
                raise SuperNodeUnreachableError("the SuperNode doesn't answer") from err
            except httpx.TransportError as err:
                problem = err  # for example, a keep-alive connection that was just closed
            if time.monotonic() >= deadline and delay_s:
                raise SuperNodeUnreachableError(f"the SuperNode doesn't answer: {problem}") from problem
            time.sleep(delay_s)
            delay_s = min(1.0, delay_s + 0.2)


class _Token:
    """An interceptor that adds the task's token to each request."""

    value = ""

    def intercept(self, context: Any, call_next: Callable[[Any], httpx.Response]) -> httpx.Response:
        if self.value:
            context.request.headers[TASK_TOKEN_HEADER] = self.value
        return call_next(context)
