"""The control plane's client for SuperLink's Control API, as used by ``flwr run``: manages nodes and runs."""

from __future__ import annotations

import dataclasses
import hashlib
import os
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
from flwr.common.serde import user_config_from_proto, user_config_to_proto
from flwr.proto.control_pb2 import (
    ListNodesRequest,
    ListRunsRequest,
    RegisterNodeRequest,
    StartRunRequest,
    StopRunRequest,
    StreamLogsRequest,
    UnregisterNodeRequest,
)
from flwr.supercore.control import ControlHttpClient
from flwr.supercore.error import FlowerError
from flwr.supercore.protobuf.client import ProtobufCall, ProtobufRequestContext

from fl.errors import FLError, InputError, UnreachableError
from fl.flower.wire import access
from fl.system.files.file_errors import reading
from fl.system.handles import Closing
from fl.system.processes.supervision import without_proxy

TIMEOUT_S = 30.0


@dataclasses.dataclass(frozen=True, slots=True)
class Node:
    """A SuperNode registered at SuperLink."""

    node_id: int
    name: str
    status: str
    location: str
    public_key: bytes
    """PEM text; distinguishes a site's current node from an earlier one with the same name."""


@dataclasses.dataclass(frozen=True, slots=True)
class FlowerRun:
    """A run in SuperLink."""

    run_id: int
    app: str
    """Publisher and name of the Flower app."""
    status: str
    """``pending``, ``starting``, ``running`` or ``finished``."""
    sub_status: str
    """How it finished: ``completed``, ``failed`` or ``stopped``; empty before."""
    details: str
    """Why it failed, if Flower gives a reason."""
    pending_at: str
    """When it was submitted, ISO 8601, UTC."""
    running_at: str
    finished_at: str
    config: Mapping[str, object] = dataclasses.field(default_factory=dict)
    """The run config overrides with which it was submitted."""

    @property
    def is_finished(self) -> bool:
        """Whether the run has ended, successfully or not."""
        return self.status == "finished"

    @property
    def state(self) -> str:
        """Status in one word."""
        return self.sub_status or self.status


class FailedError(FLError):
    """SuperLink has failed a call through no fault of the caller."""


class Control(Closing):
    """The Control API of one SuperLink. Close it, or use it in a ``with`` block.

    Args:
        address: ``host:port``.
        ca: The CA certificate with which SuperLink's certificate is verified. The centre's secret is next to it.

    Raises (every method):
        UnreachableError: If the SuperLink does not answer.
        InputError: If it rejects the request, with its reason.
        FLError: If it fails.
    """

    def __init__(self, address: str, ca: Path) -> None:
        self.address = address
        # The client reads proxies from the environment, and a proxy cannot reach this machine's loopback.
        os.environ["NO_PROXY"] = os.environ["no_proxy"] = without_proxy(os.environ)
        with reading(ca, UnreachableError, hint="fl up"):
            context = ssl.create_default_context(cafile=str(ca))
        self._stream_timeout = _StreamTimeout()
        interceptors: list[Any] = [_Headers(access.headers(ca)), self._stream_timeout]
        self._client = ControlHttpClient(
            f"https://{address}", interceptors=interceptors, verify=context, timeout=TIMEOUT_S
        )

    def register_node(self, public_key: bytes, *, name: str, location: str | None = None) -> int:
        """Register a node with a public key (PEM).

        Args:
            public_key: EC key on a NIST curve.
            name: The site's name, which runs see.
            location: Optional ``latitude,longitude``.

        Returns:
            Its node id.
        """
        request = RegisterNodeRequest(public_key=public_key, name=name, location=location)
        with self._errors(f"cannot register {name}"):
            return int(self._client.RegisterNode(request).node_id)

    def unregister_node(self, node_id: int) -> None:
        """Unregister a node."""
        with self._errors(f"cannot unregister node {node_id}"):
            self._client.UnregisterNode(UnregisterNodeRequest(node_id=node_id))

    def nodes(self) -> list[Node]:
        """List the registered nodes, sorted by name."""
        with self._errors("cannot list nodes"):
            found = self._client.ListNodes(ListNodesRequest()).nodes_info
        nodes = [
            Node(info.node_id, info.name, info.status, info.location, info.public_key)
            for info in found
            if info.status != "unregistered"
        ]
        return sorted(nodes, key=lambda node: (node.name, node.node_id))

    def start_run(self, bundle: bytes, config: Mapping[str, bool | int | float | str]) -> int:
        """Submit a bundled Flower app (see ``server.flower.fab``).

        Args:
            bundle: The FAB.
            config: Overrides for keys of the app's run config.

        Returns:
            The run's id.
        """
        request = StartRunRequest(override_config=user_config_to_proto(dict(config)))
        request.fab.hash_str, request.fab.content = hashlib.sha256(bundle).hexdigest(), bundle
        with self._errors("cannot start the run"):
            response = self._client.StartRun(request)
        if not response.HasField("run_id"):
            raise InputError(f"the SuperLink at {self.address} refused the app", hint="see its log")
        return int(response.run_id)

    def runs(self, *, at_most: int = 100) -> list[FlowerRun]:
        """List the latest runs, newest first."""
        with self._errors("cannot list runs"):
            found = self._client.ListRuns(ListRunsRequest(limit=at_most)).run_dict
        return sorted((_run(run) for run in found.values()), key=lambda run: run.pending_at, reverse=True)

    def run(self, run_id: int) -> FlowerRun:
        """Return one run."""
        with self._errors(f"cannot read run {run_id}"):
            found = self._client.ListRuns(ListRunsRequest(run_id=run_id)).run_dict
        return _run(found[run_id])

    def log(self, run_id: int, *, after: float = 0.0, silence_s: float | None = None) -> Iterator[tuple[str, float]]:
        """Stream the log of a run's ServerApp until the run ends.

        Args:
            run_id: The run.
            after: Unix time after which to start. Pass the time of an earlier chunk to resume after that chunk.
            silence_s: Also stop after this long without output. Use this instead of closing the connection from
                another thread, which would leave this thread reading a reused file descriptor.

        Yields:
            Chunks of text, each with the time of its last line.
        """
        self._stream_timeout.limit_s = silence_s
        with self._errors(f"cannot follow run {run_id}"):
            try:
                for piece in self._client.StreamLogs(StreamLogsRequest(run_id=run_id, after_timestamp=after)):
                    yield piece.log_output, piece.latest_timestamp
            except httpx.ReadTimeout:
                if silence_s is None:
                    raise

    def stop(self, run_id: int) -> None:
        """Stop a run and its ServerApp."""
        with self._errors(f"cannot stop run {run_id}"):
            self._client.StopRun(StopRunRequest(run_id=run_id))

    def close(self) -> None:
        """Close the connection."""
        self._client.close()

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except httpx.HTTPStatusError as err:
            response = err.response
            known = FlowerError.from_json(response.text)
            if known is None:
                raise FailedError(f"{action}: the SuperLink failed with status {response.status_code}") from err
            reason = " ".join(filter(None, [known.message, known.public_details])).strip().rstrip(".")
            kind = InputError if response.status_code < 500 else FailedError
            raise kind(f"{action}: {reason[:1].lower()}{reason[1:]}") from err
        except (httpx.RequestError, ValueError) as err:
            hint = "start it with fl up, or see its log in the centre's state directory"
            raise UnreachableError(f"{action}: no SuperLink answers at {self.address}", hint=hint) from err


class _Headers:
    """An interceptor that adds headers to each request."""

    def __init__(self, headers: Mapping[str, str]) -> None:
        self._headers = headers

    def intercept(self, context: ProtobufRequestContext, call_next: ProtobufCall) -> httpx.Response:
        """Make the call."""
        context.request.headers.update(self._headers)
        return call_next(context)


class _StreamTimeout:
    """An interceptor that sets a read timeout on log streams, for which Flower has none."""

    limit_s: float | None = None

    def intercept(self, context: ProtobufRequestContext, call_next: ProtobufCall) -> httpx.Response:
        """Make the call, and apply the timeout to reading its response."""
        response = call_next(context)
        if context.rpc_method.endswith("/StreamLogs"):
            context.request.extensions["timeout"]["read"] = self.limit_s
        return response


def _run(run: Any) -> FlowerRun:
    return FlowerRun(
        run_id=run.run_id,
        app=run.fab_id,
        status=run.status.status,
        sub_status=run.status.sub_status,
        details=run.status.details,
        pending_at=run.pending_at,
        running_at=run.running_at,
        finished_at=run.finished_at,
        config=user_config_from_proto(run.override_config),
    )
