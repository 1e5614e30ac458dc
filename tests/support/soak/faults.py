"""Applies a fault: each action is a context manager, within which the fault holds."""

import collections
import contextlib
import errno
import logging
import signal
import threading
import time

import psutil

from fl.errors import FLError
from tests.support.soak.monitoring import alert_of
from tests.support.waiting import wait_until

log = logging.getLogger(__name__)

TIMEOUT_S = 280.0
"""Below ``round.wait_s``, after which a run fails by design."""


class Injector:
    """Applies faults from several threads. ``hits`` lists those that met their target while a run was active."""

    def __init__(self, federation, workloads, prometheus):
        self.hits = []
        self._federation = federation
        self._workloads = workloads
        self._prometheus = prometheus
        self._locks = collections.defaultdict(threading.Lock)

    def apply(self, fault):
        time.sleep(fault.delay_s)
        alert = alert_of(fault) if fault.duration_s is None else None
        if alert:
            _wait(lambda: not self._prometheus.query(alert), f"{alert} fired before the fault")
        with self._locks[fault.host, fault.target]:
            while True:
                _wait(self._active, "no run was active")
                with getattr(self, f"_{fault.action}")(fault):
                    active = self._active()
                    log.info("  %s; active: %s", fault, ", ".join(active) or "none, so it is repeated")
                    if alert:
                        _wait(lambda: self._prometheus.query(alert), f"{alert} did not fire")
                        log.info("  %s fires", alert)
                    else:
                        time.sleep(fault.duration_s)
                if active:
                    self.hits.append(fault)
                    return

    def _active(self):
        return [workload.kind for workload in self._workloads if workload.is_active()]

    def _suspend(self, host, target):
        """Wait for the target to exist, and return its processes, stopped."""
        victims = []

        def has_hit():
            roles = self._federation.processes(host)
            candidates = [process for process, role in roles.items() if target in (role, "host")]
            if target == "serverapp":  # one of them, which is in the middle of its run
                working = {workload.serverapp() for workload in self._workloads if workload.is_active()}
                candidates = [process for process in candidates if process.pid in working][-1:]
            stopped = _signal(set(candidates).difference(victims), signal.SIGSTOP)
            victims.extend(stopped)
            # A supervisor may have started a process since the listing, and a power cut would not spare it.
            return has_hit() if stopped and target == "host" else victims

        _wait(has_hit, f"{host} has no {target}")
        return victims

    @contextlib.contextmanager
    def _kill(self, fault):
        _signal(self._suspend(fault.host, fault.target), signal.SIGKILL)
        yield

    @contextlib.contextmanager
    def frozen(self, host, target):
        """Stop the target's processes for the duration of the block."""
        victims = self._suspend(host, target)
        try:
            yield victims
        finally:
            _signal(victims, signal.SIGCONT)

    def _freeze(self, fault):
        if fault.target == "database":
            return self._federation.database.frozen()
        return self.frozen(fault.host, fault.target)

    @contextlib.contextmanager
    def _hang(self, fault):
        with self.frozen(fault.host, fault.target) as victims:
            yield
            _wait(lambda: not any(victim.is_running() for victim in victims), "the process was not replaced")

    @contextlib.contextmanager
    def _stop(self, fault):
        """Kill the target, and prevent its restart."""
        if fault.target == "database":
            self._federation.database.stop()
            try:
                yield
            finally:
                self._federation.database.start()
        else:
            with self.frozen(fault.host, "supervisor"), self._kill(fault):
                yield

    @contextlib.contextmanager
    def _pause(self, fault):
        """Pause a workload's run, and resume it. Other faults make requests fail, also after they took effect."""
        (workload,) = (workload for workload in self._workloads if workload.kind == fault.target)
        paused = []

        def state_after(change, name, *, if_in):
            with contextlib.suppress(FLError), self._federation.client() as client:
                if (state := client.run(name).row.state) in if_in:
                    client.change_run(name, change)
                return state
            return None

        def has_paused():
            paused[:] = [workload.journals[-1].name]
            return state_after("pause", *paused, if_in=("running",) if workload.is_active() else ()) == "paused"

        _wait(has_paused, "the run did not pause")
        try:
            yield
        finally:
            _wait(lambda: state_after("resume", *paused, if_in=("paused",)) not in (None, "paused"), "it stayed paused")

    @contextlib.contextmanager
    def _cut(self, fault):
        line = self._connected_line(fault.host)
        self._federation.network.call_soon_threadsafe(line.cut)
        try:
            yield
        finally:
            self._federation.network.call_soon_threadsafe(line.mend)

    @contextlib.contextmanager
    def _reset(self, fault):
        self._federation.network.call_soon_threadsafe(self._connected_line(fault.host).reset)
        yield

    def _connected_line(self, site):
        line = self._federation.lines[site]
        sent_bytes = line.up_bytes
        _wait(lambda: line.up_bytes > sent_bytes, f"{site} sends nothing")
        return line

    @contextlib.contextmanager
    def _fill(self, fault):
        ballast = self._federation.folder / fault.host / "ballast"
        ended = threading.Event()

        def take_freed_space():
            while not ended.wait(0.1):
                _fill_disk(ballast)

        _fill_disk(ballast)
        thread = threading.Thread(target=take_freed_space, daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
            ballast.unlink()


def _wait(condition, otherwise):
    wait_until(condition, TIMEOUT_S, otherwise, tick_s=0.5)


def _signal(processes, number):
    """Return the processes that received the signal."""
    reached = []
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)
            reached.append(process)
    return reached


def _fill_disk(ballast):
    block = bytes(1 << 20)
    try:
        with ballast.open("ab", buffering=0) as file:
            while True:
                file.write(block)
    except OSError as err:
        if err.errno != errno.ENOSPC:
            raise
