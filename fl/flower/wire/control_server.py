"""The server side of Flower's Control API: decodes the requests of the ``flwr`` command and encodes the responses.

Each call is a POST of one protobuf message. A log stream is a sequence of length-prefixed messages.
"""

from __future__ import annotations

import dataclasses
import datetime
import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import TypeVar

from flwr.common.config import get_fab_config
from flwr.common.constant import AuthnType, Status, SubStatus
from flwr.proto import control_pb2, run_pb2
from flwr.supercore.protobuf.constants import PROTOBUF_MEDIA_TYPE, PROTOBUF_STREAM_MEDIA_TYPE
from flwr.supercore.protobuf.framing import frame_message
from google.protobuf.message import DecodeError, Message

from fl.errors import InputError

Proto = TypeVar("Proto", bound=Message)

MEDIA_TYPE, STREAM_MEDIA_TYPE = PROTOBUF_MEDIA_TYPE, PROTOBUF_STREAM_MEDIA_TYPE

NO_REFRESH_TOKEN = "none"  # noqa: S105
"""``flwr`` waits for a non-empty refresh token, although the centre issues none."""

_STATUSES = {
    "pending": (Status.PENDING, ""),
    "starting": (Status.STARTING, ""),
    "running": (Status.RUNNING, ""),
    "completed": (Status.FINISHED, SubStatus.COMPLETED),
    "failed": (Status.FINISHED, SubStatus.FAILED),
    "stopped": (Status.FINISHED, SubStatus.STOPPED),
}
_START_FIELDS = {"fab", "override_config", "federation"}


@dataclasses.dataclass(frozen=True, slots=True)
class Submission:
    """The request of ``flwr run``."""

    bundle: bytes
    overrides: dict[str, bool | int | float | str]
    """The values of ``--run-config``, by dotted key."""
    federation: str
    """``@account/name``; empty if the user named none."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ListedRun:
    """A run as ``flwr list`` shows it. Times are Unix times."""

    run_id: int
    federation: str
    app: str
    """``publisher/name``."""
    version: str
    digest: str
    status: str
    """``pending``, ``starting``, ``running``, ``completed``, ``failed`` or ``stopped``."""
    details: str
    submitted_by: str
    submitted_s: float
    started_s: float | None
    finished_s: float | None
    received_bytes: int
    sent_bytes: int
    clientapp_s: float


def login_details(device_code: str, url: str, *, expires_in_s: int, interval_s: int) -> bytes:
    """Encode the response that makes ``flwr login`` open a URL and poll for its token."""
    return control_pb2.GetLoginDetailsResponse(
        authn_type=AuthnType.OIDC,  # Flower's name for its only login flow
        device_code=device_code,
        verification_uri_complete=url,
        expires_in=expires_in_s,
        interval=interval_s,
    ).SerializeToString()


def parse_device_code(body: bytes) -> str:
    """Decode a poll of ``flwr login``."""
    return str(_parse(control_pb2.GetAuthTokensRequest(), body).device_code)


def auth_tokens(token: str | None) -> bytes:
    """Encode the response to a poll; ``None`` makes ``flwr login`` poll again."""
    if token is None:
        return b""
    return control_pb2.GetAuthTokensResponse(access_token=token, refresh_token=NO_REFRESH_TOKEN).SerializeToString()


def parse_start_run(body: bytes) -> Submission:
    """Decode the request of ``flwr run``.

    Raises:
        InputError: If it is malformed, or asks for anything other than running the enclosed bundle.
    """
    request = _parse(control_pb2.StartRunRequest(), body)
    if request.app_spec:
        raise InputError(
            f"the centre does not download apps, so it cannot run {request.app_spec[:80]!r}",
            hint="download the app with flwr new, and pass its directory to flwr run",
        )
    if request.HasField("override_federation_config"):
        raise InputError(
            "--federation-config and a connection's options configure a simulation, but the centre runs real sites",
            hint="remove them, or simulate the app with fl sim run",
        )
    if unsupported := sorted({field.name for field, _ in request.ListFields()} - _START_FIELDS):
        raise InputError(f"the centre does not support runs with {unsupported[0]}", hint="use flwr run APP_DIRECTORY")
    if hashlib.sha256(request.fab.content).hexdigest() != request.fab.hash_str:
        raise InputError("the app bundle does not match its hash", hint="run flwr run again")
    overrides = {}
    for key, scalar in request.override_config.items():
        kind = scalar.WhichOneof("scalar")
        if kind is None or isinstance(value := getattr(scalar, kind), bytes):
            raise InputError(f"the run config value of {key[:80]!r} must be a boolean, a number or a string")
        overrides[key] = value
    return Submission(request.fab.content, overrides, request.federation)


def run_started(run_id: int, federation: str, note: str) -> bytes:
    """Encode the response to ``flwr run``, which prints the note."""
    return control_pb2.StartRunResponse(run_id=run_id, federation=federation, note=note).SerializeToString()


def parse_list_runs(body: bytes) -> tuple[int | None, int | None]:
    """Decode the request of ``flwr list`` into the values of ``--run-id`` and ``--limit``."""
    request = _parse(control_pb2.ListRunsRequest(), body)
    if request.skip:
        raise InputError("the centre does not support skip in a list of runs", hint="use GET /api/v1/runs")
    return request.run_id if request.HasField("run_id") else None, request.limit if request.HasField("limit") else None


def run_list(runs: Iterable[ListedRun], now_s: float) -> bytes:
    """Encode the response to ``flwr list``."""
    by_id = {run.run_id: _run(run) for run in runs}
    return control_pb2.ListRunsResponse(run_dict=by_id, now=_timestamp(now_s)).SerializeToString()


def parse_stop_run(body: bytes) -> int:
    """Decode the request of ``flwr stop`` into the run ID."""
    return int(_parse(control_pb2.StopRunRequest(), body).run_id)


def run_stopped() -> bytes:
    """Encode the response to ``flwr stop``."""
    return control_pb2.StopRunResponse(success=True).SerializeToString()


def parse_pull(body: bytes) -> int:
    """Decode the request of ``flwr pull`` into the run ID."""
    return int(_parse(control_pb2.PullArtifactsRequest(), body).run_id)


def download_url(url: str) -> bytes:
    """Encode the response to ``flwr pull``."""
    return control_pb2.PullArtifactsResponse(url=url).SerializeToString()


def parse_stream_logs(body: bytes) -> tuple[int, float]:
    """Decode the request of ``flwr log`` into the run ID and the Unix time after which the log starts."""
    request = _parse(control_pb2.StreamLogsRequest(), body)
    if not 0 <= request.after_timestamp <= 1e11:
        raise InputError(f"after_timestamp is {request.after_timestamp}, must be a Unix time")
    return request.run_id, request.after_timestamp


def log_frame(text: str, latest_s: float) -> bytes:
    """Encode one message of a log stream. ``flwr log --show`` prints only the first."""
    return frame_message(control_pb2.StreamLogsResponse(log_output=text, latest_timestamp=latest_s))


def app_version(bundle: Path) -> str:
    """Return the version that a stored bundle declares; ``unknown`` if the file is missing or damaged."""
    try:
        return str(get_fab_config(bundle)["project"]["version"])
    except Exception:  # zipfile, zlib, the TOML parser and Flower each raise their own errors
        return "unknown"


def _parse(message: Proto, body: bytes) -> Proto:
    try:
        message.ParseFromString(body)
    except DecodeError as err:
        raise InputError(f"the request is not a valid {type(message).__name__}", hint="use the flwr command") from err
    return message


def _run(run: ListedRun) -> run_pb2.Run:
    status, sub_status = _STATUSES[run.status]
    return run_pb2.Run(
        run_id=run.run_id,
        federation=run.federation,
        fab_id=run.app,
        fab_version=run.version,
        fab_hash=run.digest,
        status=run_pb2.RunStatus(status=status, sub_status=sub_status, details=run.details),
        account_name=run.submitted_by,
        pending_at=_timestamp(run.submitted_s),
        starting_at=_timestamp(run.started_s),
        running_at=_timestamp(run.started_s),
        finished_at=_timestamp(run.finished_s),
        bytes_recv=run.received_bytes,
        bytes_sent=run.sent_bytes,
        clientapp_runtime=run.clientapp_s,
    )


def _timestamp(time_s: float | None) -> str:
    if time_s is None:
        return ""
    return datetime.datetime.fromtimestamp(time_s, datetime.UTC).isoformat(timespec="microseconds")
