"""Explains the errors with which the kernel refuses confined code, in a task's process and in a script's."""

from __future__ import annotations

import errno
import functools
import os
import socket
from typing import Any, Callable

VARIABLE = "FEDFLEET_CONFINED"
EXPLANATIONS = {
    "network": (
        "custom code has no network; to ask the owner for it, set network = true in the run file's [code], or in a "
        "Flower app's [tool.fedfleet]"
    ),
    "path": "custom code reads only its dataset, project and environment, and writes only its own directories",
}
"""These may leave a site."""
MARK = "_fedfleet_refusal"
"""The attribute of an exception that has its key."""

_NETWORK_ERRORS = (errno.EACCES, errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.ECONNREFUSED)
_OFFLINE_CLASSES = ("OfflineModeIsEnabled", "LocalEntryNotFoundError")
_MAX_CAUSES = 50


def announce(*, has_network: bool) -> None:
    """Tell this process and its children that they are confined."""
    os.environ[VARIABLE] = "online" if has_network else "offline"
    if not has_network:
        os.environ["HF_HUB_OFFLINE"] = "1"  # so that a downloaded model loads without retries
    explain_network_errors()


def explain_network_errors() -> None:
    """If this process has no network, make its sockets' errors say why."""
    if os.environ.get(VARIABLE) == "offline":
        for owner, name in ((socket, "getaddrinfo"), (socket.socket, "__init__"), (socket.socket, "connect")):
            setattr(owner, name, _explaining(getattr(owner, name)))


def _explaining(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        try:
            return function(*arguments, **options)
        except OSError as err:
            is_local = bool(arguments) and getattr(arguments[0], "family", None) == socket.AF_UNIX
            if isinstance(err, socket.gaierror) or (err.errno in _NETWORK_ERRORS and not is_local):
                err.strerror = f"{err.strerror} ({EXPLANATIONS['network']})"
                setattr(err, MARK, "network")
            raise

    return call


def key_of(err: BaseException) -> str:
    """Return the key of the explanation for an exception, or for one that it followed; empty if there is none."""
    if VARIABLE not in os.environ and not hasattr(err, MARK):
        return ""
    causes = [err]
    for cause in causes:
        if getattr(cause, MARK, "") in EXPLANATIONS:
            return str(getattr(cause, MARK))
        if type(cause).__name__ in _OFFLINE_CLASSES and os.environ.get(VARIABLE) == "offline":
            return "network"
        if isinstance(cause, PermissionError) and cause.filename is not None:
            return "path"
        earlier = cause.__cause__ or cause.__context__
        if earlier is not None and len(causes) < _MAX_CAUSES:
            causes.append(earlier)
    return ""
