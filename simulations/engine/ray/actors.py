"""A group of long-lived Ray actors that reserve CPUs and GPUs, and are replaced when they or their nodes die.

An actor is first *pending*, until Ray has found resources for it; then *starting*, while it checks its node and imports
torch; then *ready*. Work begins with the first ready actor, and the others join as they start.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import os
import socket
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from fl.errors import ConfigError, FLError, ProcessError, TaskError, UnreachableError
from fl.system.installation.extras import import_torch
from fl.system.machine.portable import CPU_LIMIT_VARIABLE
from fl.system.text import counted
from simulations.engine.ray.connection import RayOptions, last_line
from simulations.engine.ray.environment import Environment, processor_type

log = logging.getLogger(__name__)

WAIT_VARIABLE = "FEDFLEET_RAY_WAIT_S"
DEFAULT_WAIT_S = 120.0
"""How long a run waits while the cluster has resources for none of its actors."""

NOTICE_AFTER_S = 15.0
POLL_S = 1.0
CLOSE_TIMEOUT_S = 3.0

ATTEMPTS = 3
"""Deaths of actors after which a piece of work, or starting an actor, is given up."""


@dataclasses.dataclass(frozen=True, slots=True)
class Resources:
    """The logical CPUs and GPUs that one actor reserves."""

    cpus: int
    gpus: float

    @classmethod
    def for_training(cls, ray: Any, options: RayOptions, devices: Iterable[str], cpus: int) -> Resources:
        """Return the resources for sites with these values of ``training.device``.

        Raises:
            ConfigError: If the options contradict the devices.
        """
        wanted, gpus = set(devices), options.gpus
        if gpus is None:
            has_gpus = any(node.get("GPU") for node in _nodes(ray))
            gpus = 1 if "cuda" in wanted or ("auto" in wanted and has_gpus) else 0
        elif ("cuda" in wanted and not gpus) or (wanted == {"cpu"} and gpus):
            device = "cpu" if gpus else "cuda"
            raise ConfigError(
                f"training.device is {device}, but --ray-gpus is {gpus:g}", hint="--set training.device=auto"
            )
        return cls(cpus, gpus)

    def capacity(self, ray: Any) -> int:
        """Return how many actors fit on the cluster's current nodes, whether or not these are busy."""
        per_gpu = math.floor(1 / self.gpus + 1e-9) if self.gpus else 0
        return sum(
            int(min(node.get("CPU", 0) // self.cpus, node.get("GPU", 0) * per_gpu if self.gpus else math.inf))
            for node in _nodes(ray)
        )

    def check_capacity(self, ray: Any, hint: str) -> int:
        """Return ``capacity``, or raise a ``ConfigError`` if it is 0."""
        if capacity := self.capacity(ray):
            return capacity
        cpus, gpus = (sum(node.get(name, 0) for node in _nodes(ray)) for name in ("CPU", "GPU"))
        raise ConfigError(
            f"no node of the Ray cluster has {self} for a worker; in total it has {cpus:g} CPUs and {gpus:g} GPUs",
            hint=hint,
        )

    def __str__(self) -> str:
        return counted(self.cpus, "CPU") + (f" and {self.gpus:g} GPU" if self.gpus else "")


def _nodes(ray: Any) -> list[dict[str, float]]:
    return [node["Resources"] for node in ray.nodes() if node["Alive"]]


class ActorBase:
    """The part of an actor that runs on the cluster before and after its work.

    Attributes:
        scratch: A temporary directory on the node.
        search_path: Replaces the driver's search path, if the user's modules are in it.
    """

    scratch: Path
    search_path: Path | None

    def __init__(self) -> None:
        self._stack = contextlib.ExitStack()

    def host(self) -> str:
        """Return the node's name. The call completes as soon as the actor has been scheduled."""
        return socket.gethostname()

    def start(self, environment: Environment, resources: Resources) -> str | FLError:
        """Check the node, and return its processor type. Errors are returned, so that Ray adds no traceback."""
        os.environ[CPU_LIMIT_VARIABLE] = str(resources.cpus)
        if not resources.gpus:  # otherwise Ray has set it to the reserved GPU
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
        self.scratch = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="fedfleet-ray-")))
        try:
            self.search_path = environment.reproduce(self.scratch / "modules")
            import_torch()
        except FLError as err:
            return err
        return processor_type()

    def close(self) -> None:
        """Delete the temporary files."""
        self._stack.close()


@dataclasses.dataclass(slots=True, eq=False)
class Actor:
    """The driver's view of an actor.

    Attributes:
        handle: Ray's handle.
        host: Its node's name; empty while it is pending.
    """

    handle: Any
    host: str = ""


class Actors:
    """Starts, replaces and stops the actors of one run or sweep.

    Args:
        ray: The connected module ``ray``.
        actor_class: The actors' class.
        environment: What each actor reproduces.
        resources: What each actor reserves.
        limit: The maximum number of actors; by default as many as fit on the cluster now. With a limit, a cluster
            that is too small is waited for, because it may be autoscaling.

    Attributes:
        ready: The actors that accept work.

    Raises:
        ConfigError: If there is no limit, and no actor fits on the cluster.
    """

    def __init__(
        self, ray: Any, actor_class: type[ActorBase], environment: Environment, resources: Resources, limit: int | None
    ) -> None:
        self.ray, self.resources, self._wait_s = ray, resources, _wait_s()
        hint = "add worker nodes; for an autoscaling cluster, request them with --workers N (--jobs N for a sweep)"
        self.limit = limit or resources.check_capacity(ray, hint)
        self.ready: list[Actor] = []
        self._class = ray.remote(num_cpus=resources.cpus, num_gpus=resources.gpus)(actor_class)
        self._environment = ray.put(environment)
        self._not_ready: dict[Any, Actor] = {}
        self._failed_starts, self._starved_s = 0, 0.0
        self._processor_types = {processor_type()}

    def __len__(self) -> int:
        return len(self.ready) + len(self._not_ready)

    def grow(self, number: int) -> None:
        """Request actors until there are ``number``, within the limit."""
        for _ in range(min(number, self.limit) - len(self)):
            actor = Actor(self._class.remote())
            self._not_ready[actor.handle.host.remote()] = actor

    def first_ready(self) -> Actor:
        """Wait for an actor. Raises as ``wait`` does."""
        self.grow(1)
        while not self.ready:
            self.wait([])
        return self.ready[0]

    def wait(self, calls: Sequence[Any]) -> list[Any]:
        """Wait briefly for one of the calls or for an actor to start, and return the calls that have completed.

        Raises:
            UnreachableError: If the cluster has had no resources for any actor for too long.
            FLError: If a node cannot run the simulation.
        """
        began_s = time.monotonic()
        done, _ = self.ray.wait([*calls, *self._not_ready], timeout=POLL_S)
        completed = [call for call in done if call not in self._not_ready]
        for call in done:
            if actor := self._not_ready.pop(call, None):
                self._advance(actor, call)
        if self.ready or any(actor.host for actor in self._not_ready.values()):
            self._starved_s = 0.0
        else:
            self._starve(time.monotonic() - began_s)
        return completed

    def result(self, actor: Actor, call: Any) -> Any:
        """Return a call's result.

        Raises:
            ActorLostError: If the actor or its node has died. A replacement has then been requested.
            FLError: If the call returned one, or raised an exception.
        """
        try:
            result = self.ray.get(call)
        except self.ray.exceptions.RayTaskError as err:
            raise TaskError(
                f"the Ray worker on {actor.host or 'a node'} failed: {last_line(err)}",
                hint="every node needs fedfleet and the packages that the task imports",
            ) from err
        except self.ray.exceptions.RayError as err:
            if actor in self.ready:
                log.warning("a Ray worker on %s died (%s); repeating its work", actor.host, type(err).__name__)
                self.ready.remove(actor)
                self.ray.kill(actor.handle)
                self.grow(len(self) + 1)
            raise ActorLostError(last_line(err)) from err
        except ConnectionError as err:  # Ray Client
            raise UnreachableError(f"lost the connection to the Ray cluster: {last_line(err)}") from err
        if isinstance(result, FLError):
            raise result
        return result

    def release(self, actor: Actor) -> None:
        """Stop a ready actor that is idle, which frees its resources."""
        self.ready.remove(actor)
        self._stop([actor])

    def close(self) -> None:
        """Stop all actors, even in the middle of their work."""
        actors = [*self.ready, *self._not_ready.values()]
        self.ready, self._not_ready = [], {}
        self._stop(actors)

    def _stop(self, actors: Sequence[Actor]) -> None:
        """Give the actors a moment to delete their files, then kill them."""
        with contextlib.suppress(ConnectionError):
            try:
                if calls := [actor.handle.close.remote() for actor in actors if actor.host]:
                    self.ray.wait(calls, num_returns=len(calls), timeout=CLOSE_TIMEOUT_S)
            finally:
                for actor in actors:
                    self.ray.kill(actor.handle)

    def _advance(self, actor: Actor, call: Any) -> None:
        """Move an actor from pending to starting, or from starting to ready."""
        try:
            result = self.result(actor, call)
        except ActorLostError as err:
            self.ray.kill(actor.handle)
            self._failed_starts += 1
            if self._failed_starts >= ATTEMPTS + len(self):  # one node's death ends all actors that start on it
                raise ProcessError(
                    f"Ray workers keep dying while they start: {err}", hint="every node needs fedfleet installed"
                ) from err
            self.grow(len(self) + 1)
            return
        except FLError:
            self._stop([actor])
            raise
        if not actor.host:
            actor.host = result
            self._not_ready[actor.handle.start.remote(self._environment, self.resources)] = actor
            return
        self._failed_starts = 0
        self.ready.append(actor)
        if result not in self._processor_types:
            log.warning(
                "Ray node %s has another type of processor (%s) than this computer (%s), so results can differ in "
                "their last digits",
                *(actor.host, result, processor_type()),
            )
            self._processor_types.add(result)

    def _starve(self, seconds: float) -> None:
        before_s, self._starved_s = self._starved_s, self._starved_s + seconds
        if self._starved_s > self._wait_s:
            raise UnreachableError(
                f"the Ray cluster has not had {self.resources} free for a worker in {self._wait_s:g} s",
                hint=f"see ray status; set {WAIT_VARIABLE} to wait longer",
            )
        if before_s < NOTICE_AFTER_S <= self._starved_s:
            log.warning("waiting up to %g s for a Ray node with %s free", self._wait_s, self.resources)


class ActorLostError(Exception):
    """An actor, or the node that held its result, has died."""


def _wait_s() -> float:
    text = os.environ.get(WAIT_VARIABLE) or str(DEFAULT_WAIT_S)
    with contextlib.suppress(ValueError):
        if 0 < float(text) < math.inf:
            return float(text)
    raise ConfigError(f"{WAIT_VARIABLE} is {text!r}, must be a positive number of seconds")
