"""Recommends the requests of a run's task pods from their measured usage. Used by the pod executor.

The recommendation is the peak memory plus a margin, and the mean CPU usage while tasks run. The pod reports these
figures and runs the app's code, so they are untrusted: whatever they are, a request stays between a minimum and the
owner's limit, and affects only that run. Limits and devices never change.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping

from kubernetes.utils import parse_quantity

from edge.home import Home
from edge.runner.executors.pods.config import PodConfig
from edge.runner.task.run_step import RunStep
from edge.status import pod_usage
from edge.status.pod_usage import RunUsage
from fl.errors import StorageError

MIB = 1024 * 1024
MIN_ROUNDS = 3
MEMORY_MARGIN = 0.15
MEMORY_STEP_MIB, MIN_MEMORY_MIB = 16, 128
CPU_STEP_MILLI, MIN_CPU_MILLI = 50, 100
TOLERANCE = 0.1
"""A warm pod is replaced only if one of its requests is off by more than this fraction."""
RESOURCES = ("cpu", "memory")
_SMALL = {"cpu": "100m", "memory": "512Mi"}

Requests = Mapping[str, str]


class Sizer:
    """Keeps the usage of recent runs on disk, and chooses their pods' requests.

    Args:
        config: The owner's requests and limits.
        home: The state directory.
        say: Callback for log messages.
    """

    def __init__(self, config: PodConfig, home: Home, say: Callable[[str], None]) -> None:
        self._config, self._home, self._say = config, home, say
        self._runs = {usage.run: usage for usage in reversed(pod_usage.read(home))}
        """The runs, the most recent last."""
        if self._runs:
            self._save()  # the configuration may have changed

    def requests(self, run: str) -> Requests:
        """Return the requests for a new pod of a run."""
        usage = self._runs.get(run)
        if usage is None or self._obstacle(usage):
            return self._config.requests
        return {**self._config.requests, **self._recommend(usage)}

    def small_requests(self) -> Requests:
        """Return the requests of a pod that reads no data, which never exceed the configured ones."""
        configured = self._config.requests
        lower = {name: amount for name, amount in _SMALL.items() if parse(amount) < self._amount(configured, name)}
        return {**configured, **lower}

    def record(self, step: RunStep, requests: Requests, *, memory_mib: float, cpu_s: float, busy_s: float) -> None:
        """Add the usage of a task that ran in a pod with these requests."""
        if not memory_mib:  # the pod's report has no valid measurement
            return
        usage = self._runs.get(step.run) or RunUsage(run=step.run)
        usage = dataclasses.replace(usage, peak_memory_mib=max(usage.peak_memory_mib, memory_mib))
        # On a busy node, a lower request means less CPU time, which would lower the request again.
        if self._amount(requests, "cpu") >= self._amount(self._config.requests, "cpu"):
            usage = dataclasses.replace(usage, cpu_s=usage.cpu_s + cpu_s, busy_s=usage.busy_s + busy_s)
        if step.trains and (step.round is None or step.round != usage.last_round):
            usage = dataclasses.replace(usage, rounds=usage.rounds + 1, last_round=step.round)
        self._update(usage)

    def revert(self, run: str, reason: str) -> None:
        """Use the configured requests for the rest of a run."""
        usage = self._runs.get(run) or RunUsage(run=run)
        if run and not usage.reverted:
            self._say(f"run {run} keeps the configured requests from now on, because {reason}")
            self._update(dataclasses.replace(usage, reverted=reason))

    def differs(self, requests: Requests, wanted: Requests) -> bool:
        """Return whether the difference is worth a new pod."""
        amounts = ((self._amount(requests, name), self._amount(wanted, name)) for name in RESOURCES)
        return any(abs(new - old) > TOLERANCE * old for old, new in amounts)

    def exceeds(self, requests: Requests, other: Requests) -> bool:
        """Return whether any request is higher than the other one."""
        return any(self._amount(requests, name) > self._amount(other, name) for name in RESOURCES)

    def _amount(self, requests: Requests, name: str) -> float:
        """Return a request in cores or bytes. Kubernetes uses the limit for a missing request."""
        return parse(requests.get(name) or self._config.limits.get(name))

    def _recommend(self, usage: RunUsage) -> dict[str, str]:
        """Return the recommended requests, capped at the limit or, without a limit, at the configured request."""
        if usage.reverted:
            return {}
        cpu_milli = _round_up(1000 * usage.cpu_s / max(usage.busy_s, 0.001), CPU_STEP_MILLI, MIN_CPU_MILLI)
        memory_mib = _round_up(usage.peak_memory_mib * (1 + MEMORY_MARGIN), MEMORY_STEP_MIB, MIN_MEMORY_MIB)
        ceilings = {**self._config.requests, **self._config.limits}
        return {
            name: min(ceilings[name], needed, key=parse)
            for name, needed in (("cpu", f"{cpu_milli}m"), ("memory", f"{memory_mib}Mi"))
            if name in ceilings
        }

    def _obstacle(self, usage: RunUsage) -> str:
        """Return why new pods of a run get the configured requests, or an empty string."""
        config = self._config
        if usage.reverted:
            return f"keeps the configured requests, because {usage.reverted}"
        if not config.auto_size:
            return "not applied, because auto_size is off"
        if all(self._amount(config.requests, name) == parse(config.limits.get(name)) > 0 for name in RESOURCES):
            return "not applied, because the pods would lose the Guaranteed QoS class"
        return f"applied after {MIN_ROUNDS} rounds" if usage.rounds < MIN_ROUNDS else ""

    def _update(self, usage: RunUsage) -> None:
        self._runs.pop(usage.run, None)
        self._runs = dict([*self._runs.items(), (usage.run, usage)][-pod_usage.RUNS_RETAINED :])
        self._save()

    def _save(self) -> None:
        runs = [
            dataclasses.replace(usage, recommended=self._recommend(usage), status=self._obstacle(usage) or "applied")
            for usage in reversed(self._runs.values())
        ]
        try:
            pod_usage.write(self._home, runs)
        except StorageError as err:  # must not fail the task
            self._say(f"the usage of the task pods cannot be stored: {err.message}")


def _round_up(value: float, step: int, minimum: int) -> int:
    return max(minimum, step * math.ceil(value / step))


def parse(quantity: str | None) -> float:
    """Parse a Kubernetes quantity. Return 0 for a missing one, or an invalid one, which the API server reports."""
    try:
        return float(parse_quantity(quantity or "0"))  # type: ignore[no-untyped-call]
    except ValueError:
        return 0.0
