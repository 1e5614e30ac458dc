"""Connect to a Ray cluster, or start a private Ray instance that contacts no other host."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import logging
import os
import re
import secrets
import signal
import site
import socket
import sys
import tempfile
import threading
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from fl.errors import ConfigError, UnreachableError
from fl.system.installation import installing
from fl.system.machine.portable import cpu_count
from fl.system.text import one_line

log = logging.getLogger(__name__)

LOCAL = "local"
"""The address that starts a Ray instance on this computer."""

CONNECT_TIMEOUT_S = 10.0

_ADDRESS = re.compile(r"(ray://)?(?P<host>[\w.-]+|\[[0-9A-Fa-f:.]+\]):(?P<port>\d{1,5})", re.ASCII)
_ADDRESS_HINT = "use HOST:6379 or auto on a node of the cluster, ray://HOST:10001 elsewhere, or local"

_DRIVER_DEFAULTS = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_NUM_REDIS_GET_RETRIES": "3",  # attempts to reach the head node; the default of 20 takes minutes
    "RAY_SCHEDULER_EVENTS": "0",  # ``Actors`` reports missing resources itself
}
"""Settings that Ray 2.55 reads when it is imported."""


@dataclasses.dataclass(frozen=True, slots=True)
class RayOptions:
    """Where a simulation runs on Ray.

    Attributes:
        address: ``HOST:PORT``, ``ray://HOST:PORT``, ``auto`` or ``local``, as for ``ray.init``.
        gpus: GPUs per worker: 0, 1, or a fraction so that workers share a GPU. By default 1 if the cluster has GPUs
            and ``training.device`` allows them.
    """

    address: str
    gpus: float | None = None

    def __post_init__(self) -> None:
        if self.address not in ("auto", LOCAL):
            _endpoint(self.address)
        if self.gpus is not None and not (self.gpus == 0 or 0.001 <= self.gpus <= 1):
            raise ConfigError(
                f"the GPUs per Ray worker are {self.gpus}, must be 0, or from 0.001 to 1",
                hint="a site trains on one GPU; --ray-gpus 0.25 lets four workers share each GPU",
            )

    @classmethod
    def of(cls, address: str | None, gpus: float | None = None) -> RayOptions | None:
        """Return the options of a command or function, or ``None`` without an address.

        Raises:
            ConfigError: If a value is invalid, or GPUs are requested without an address.
        """
        if address is None and gpus is not None:
            raise ConfigError("--ray-gpus needs --ray-address", hint=_ADDRESS_HINT)
        return None if address is None else cls(address, gpus)


def check_installed(what: str) -> None:
    """Raise a ``ConfigError`` that names the extra if Ray is not installed."""
    if importlib.util.find_spec("ray") is None:
        raise ConfigError(f"{what} needs Ray, which is not installed", hint=installing.command("ray"))


@contextlib.contextmanager
def connected(address: str, *, cpus: int | None = None, runtime_env: Mapping[str, Any] | None = None) -> Iterator[Any]:
    """Connect to Ray, and yield the module ``ray``. A connection that the program already has is used and kept.

    Args:
        address: See ``RayOptions``.
        cpus: The CPUs of a local instance; by default those that this process may use.
        runtime_env: Ray's runtime environment for the workers.

    Raises:
        ConfigError: If Ray is not installed.
        UnreachableError: If there is no cluster at the address, or it rejects the connection.
    """
    check_installed("a Ray address")
    with _environment({name: os.environ.get(name, value) for name, value in _DRIVER_DEFAULTS.items()}):
        import ray
    if ray.is_initialized():
        if address != "auto":
            log.warning("this program is already connected to Ray, so that cluster is used instead of %s", address)
        yield ray
        return
    if address == "auto":
        address = os.environ.get("RAY_ADDRESS") or address
    arguments: dict[str, Any] = {"logging_level": logging.ERROR, "runtime_env": dict(runtime_env or {})}
    with contextlib.ExitStack() as stack:
        if threading.current_thread() is threading.main_thread() and (handler := signal.getsignal(signal.SIGTERM)):
            stack.callback(signal.signal, signal.SIGTERM, handler)  # ray.init replaces it
        if address == LOCAL:
            stack.enter_context(_local_instance(ray, cpus or cpu_count(), arguments))
        else:
            if address != "auto":
                _check_reachable(address)
            stack.callback(ray.shutdown)
            _init(ray, address, arguments)
        yield ray


def ray_output(options: RayOptions | None, *, quiet: bool) -> contextlib.AbstractContextManager[object]:
    """Keep stdout free for JSON, because Ray prints its workers' output and its own notices there."""
    return contextlib.redirect_stdout(sys.stderr) if options and quiet else contextlib.nullcontext()


def last_line(err: BaseException) -> str:
    """Return the last line of an error, because Ray's messages contain whole tracebacks."""
    lines = re.sub(r"\x1b\[[0-9;]*m", "", str(err)).strip().splitlines()
    return lines[-1].strip()[:300] if lines else type(err).__name__


def _endpoint(address: str) -> tuple[str, int]:
    match = _ADDRESS.fullmatch(address)
    if match is None or not 0 < int(match["port"]) < 65536:
        raise ConfigError(f"cannot read the Ray address {address!r}", hint=_ADDRESS_HINT)
    return match["host"].strip("[]"), int(match["port"])


def _check_reachable(address: str) -> None:
    """Fail at once if nothing listens at the address, because Ray would keep trying."""
    try:
        socket.create_connection(_endpoint(address), CONNECT_TIMEOUT_S).close()
    except (OSError, UnicodeError) as err:
        raise UnreachableError(
            f"cannot reach a Ray cluster at {address}: {getattr(err, 'strerror', None) or err}",
            hint="check the address with ray status --address HOST:6379 on the head node",
        ) from err


def _init(ray: Any, address: str, arguments: Mapping[str, Any]) -> None:
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Tip: In future versions of Ray", FutureWarning)  # see ``Actors``
            ray.init(address, **arguments)
    except Exception as err:  # Ray raises built-in, gRPC and its own exceptions
        cause = str(err.__cause__ or err)
        if "Version mismatch" in cause:
            reason, hint = one_line(cause, 300), "install the cluster's versions of Ray and Python"
        elif "token" in cause.lower():
            reason, hint = "token authentication failed", "set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN_PATH"
        elif "No node info found" in cause:
            reason, hint = "this computer is not one of its nodes", _ADDRESS_HINT
        else:
            reason, hint = last_line(err.__cause__ or err), _ADDRESS_HINT
        raise UnreachableError(f"cannot connect to Ray at {address}: {reason}", hint=hint) from err


@contextlib.contextmanager
def _local_instance(ray: Any, cpus: int, arguments: dict[str, Any]) -> Iterator[None]:
    """Run Ray on the loopback interface, without its requests to cloud metadata services.

    Ray 2.55 has two sources of such requests, and no setting for either. Its dashboard process, which also runs
    without a dashboard and with usage statistics off, identifies the cloud unless ``~/ray_bootstrap_config.yaml``
    exists (``usage_lib.get_cluster_config_to_report``), so Ray's own processes get a temporary home directory with that
    file. Its TPU detection asks the GCE metadata server, unless the number of TPUs is given as 0.
    """
    from ray._private import ray_constants

    workers_env = arguments["runtime_env"]
    workers_env["env_vars"] = {"HOME": str(Path.home()), **workers_env.get("env_vars", {})}  # for caches of datasets
    with contextlib.ExitStack() as stack:
        home = stack.enter_context(tempfile.TemporaryDirectory(prefix="fedfleet-ray-"))
        Path(home, "ray_bootstrap_config.yaml").write_text("{}\n", encoding="ascii")
        variables = {
            "HOME": home,
            "PYTHONUSERBASE": site.getuserbase(),  # for packages from ``pip install --user``
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # on any system: listen on the loopback interface
        }
        if os.environ.get("RAY_AUTH_MODE") == "token" and not os.environ.get("RAY_AUTH_TOKEN"):
            variables["RAY_AUTH_TOKEN"] = secrets.token_hex(32)  # Ray would look for a file in each home directory
        stack.callback(setattr, ray_constants, "ENABLE_RAY_CLUSTER", ray_constants.ENABLE_RAY_CLUSTER)
        ray_constants.ENABLE_RAY_CLUSTER = False  # this process has read the variable already
        stack.callback(ray.shutdown)
        with _environment(variables):
            _init(ray, LOCAL, arguments | {"num_cpus": cpus, "resources": {"TPU": 0}, "include_dashboard": False})
        yield


@contextlib.contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables temporarily."""
    previous = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in previous.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
