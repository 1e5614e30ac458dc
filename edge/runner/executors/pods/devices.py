"""Checks for the pod executor that the cluster has the requested devices, before a round has to wait for them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Final

from edge.home import Home
from edge.runner.executors.pods.cluster import Cluster
from edge.runner.executors.pods.config import PodConfig
from edge.status import devices
from edge.status.devices import Devices, count_of, is_device, is_gpu
from fl.errors import FLError

EVERY_S: Final = 300.0
MISSING_EVERY_S: Final = 15.0
"""Shorter interval while a device is missing, so that a newly started device plugin is detected quickly."""


class DeviceWatch:
    """Periodically lists the cluster's devices and writes them to ``devices.json``.

    Args:
        cluster: The Kubernetes client.
        config: The requested devices and the node selector.
        home: The state directory.
        say: Callback for log messages, called when a device goes missing or appears.
    """

    def __init__(self, cluster: Cluster, config: PodConfig, home: Home, say: Callable[[str], None]) -> None:
        self._cluster, self._config, self._home, self._say = cluster, config, home, say
        self._wanted = {name: count_of(count) for name, count in config.limits.items() if is_device(name)}
        self._problem = ""
        self._next = 0.0

    def look(self) -> None:
        """Check the devices if a check is due."""
        if time.monotonic() < self._next:
            return
        if not self._wanted:
            devices.write(self._home, None)
            self._next = float("inf")
            return
        # An unreachable API server or a failed write must not stop tasks.
        with contextlib.suppress(FLError):
            found = self.found()
            devices.write(self._home, found)
            if found.problem != self._problem:
                self._say(
                    f"the cluster lacks {found.problem}" if found.problem else "the cluster has the requested devices"
                )
            self._problem = found.problem
        self._next = time.monotonic() + (MISSING_EVERY_S if self._problem else EVERY_S)

    def _is_relevant(self, name: str) -> bool:
        return name in self._wanted or is_gpu(name)

    def found(self) -> Devices:
        """Query the cluster's current devices."""
        nodes = self._cluster.allocatable(self._config.node_selector)
        if nodes is None:
            return Devices(wanted=self._wanted)
        per_node = [{name: count_of(count) for name, count in node.items() if is_device(name)} for node in nodes]
        names = sorted({name for node in per_node for name, count in node.items() if count and self._is_relevant(name)})
        return Devices(
            wanted=self._wanted,
            offered={name: sum(node.get(name, 0) for node in per_node) for name in names},
            on_one_node={name: max(node.get(name, 0) for node in per_node) for name in names},
        )
