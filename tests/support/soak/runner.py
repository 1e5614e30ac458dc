"""The phases of a soak: the twins, the bursts of faults, the checks, and the restores."""

import concurrent.futures
import contextlib
import logging
import threading
import time

from tests.support.soak import checks, leaks, monitoring, restores
from tests.support.soak.faults import Injector
from tests.support.soak.federation import Federation
from tests.support.soak.schedule import CENTRE, SITES
from tests.support.soak.workloads import KINDS, Workload
from tests.support.up import processes_of

log = logging.getLogger(__name__)

RECOVERY_S = 400.0
CLEAN_UP_S = 150.0


class Problems(list):
    """Collects the failed checks, so that one does not hide the others."""

    def add(self, subject, text):
        log.error("FAILED %s: %s", subject, text)
        self.append(f"{subject}: {text}")

    @contextlib.contextmanager
    def catching(self, subject):
        try:
            yield
        except Exception as err:
            log.exception("%s raised an error", subject)
            self.add(subject, repr(err))

    def check(self, subject, check, *arguments, until=0.0):
        """Record what a check yields. It is repeated while it fails, up to the monotonic time ``until``."""
        with self.catching(subject):
            while (texts := list(check(*arguments))) and time.monotonic() < until:
                time.sleep(2)
            for text in texts:
                self.add(subject, text)


def soak(folder, bursts, store, losing_site):
    """Run a soak, and return its problems. ``losing_site`` loses its state before the second restore."""
    problems = Problems()
    with problems.catching("the federation"), contextlib.ExitStack() as stack:
        federation = Federation(folder, store, stack)
        prometheus = monitoring.Prometheus(federation, stack)
        workloads = [Workload(kind, federation) for kind in KINDS]
        log.info("running the undisturbed twins")
        _await_all(workloads, lambda workload: workload.journals or workload.submit_if_idle(), "submitted")
        _await_all(workloads, Workload.is_idle, "finished")
        injector = Injector(federation, workloads, prometheus)
        with problems.catching("recovery"):
            with _submitting(workloads, problems):
                _await_all(workloads, lambda workload: workload.progress()[0] > 1, "started")
                for number, burst in enumerate(bursts, 1):
                    log.info("burst %d of %d", number, len(bursts))
                    _apply_burst(burst, injector, workloads, problems)
            _await_all(workloads, Workload.is_idle, "finished")
        runs = ", ".join(f"{len(workload.journals) - 1} {workload.kind}" for workload in workloads)
        log.info("%d faults hit these runs: %s", len(injector.hits), runs)
        _check_all(federation, workloads, prometheus, injector.hits, problems)
        script = workloads[KINDS.index("script")]
        problems.check("restores", restores.check, federation, script, injector, losing_site)
        for site in SITES:
            problems.check(f"egress log of {site}", checks.check_egress, folder / site, script.journals)
        federation.end()
        for host in (CENTRE, *SITES):
            for command in processes_of(folder / host).values():
                problems.add(f"processes of {host}", f"left after the stop: {command}")
    return problems


def _apply_burst(burst, injector, workloads, problems):
    """Apply the faults together. Afterwards, each workload must advance without help."""

    def apply(fault):
        with problems.catching(fault):
            injector.apply(fault)

    with concurrent.futures.ThreadPoolExecutor(len(burst)) as pool:
        pool.map(apply, burst)
    before = {workload: workload.progress() for workload in workloads}
    _await_all(workloads, lambda workload: workload.progress() > before[workload], "advanced")


def _await_all(workloads, condition, what):
    started = time.monotonic()
    pending = workloads
    while pending := [workload for workload in pending if not condition(workload)]:
        kinds = ", ".join(workload.kind for workload in pending)
        assert time.monotonic() - started < RECOVERY_S, f"not {what} after {RECOVERY_S:g} s: {kinds}"
        time.sleep(0.5)


@contextlib.contextmanager
def _submitting(workloads, problems):
    ended = threading.Event()

    def submit():
        while not ended.wait(1.0):
            for workload in workloads:
                with problems.catching(f"submission of {workload.kind}"):
                    workload.submit_if_idle()

    thread = threading.Thread(target=submit, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _check_all(federation, workloads, prometheus, faults, problems):
    folder = federation.folder
    journals = [journal for workload in workloads for journal in workload.journals]
    private = [journal for workload in workloads if "private" in workload.kind for journal in workload.journals]
    for workload in workloads:
        for journal in workload.journals:
            problems.check(journal.name, checks.check_result, workload.kind, journal, workload.journals[0])
    for site in SITES:
        problems.check(f"privacy ledger of {site}", checks.check_charges, folder / site, private)
        problems.check(f"egress log of {site}", checks.check_egress, folder / site, journals)
    until = time.monotonic() + CLEAN_UP_S
    problems.check("totals", monitoring.check_totals, prometheus.total, journals, until=until)
    problems.check("alerts", monitoring.check_alerts_ended, prometheus, faults, until=until)
    problems.check("files", leaks.check_files, folder, leaks.TRANSIENT, until=until)
    for host in (CENTRE, *SITES):
        problems.check(f"processes of {host}", leaks.check_idle_processes, federation.processes, host, until=until)
    with problems.catching("audit log"), federation.client() as client:
        problems.check("audit log", checks.check_audit, client, journals)
    with problems.catching("run states"), federation.client() as client:
        for journal in journals:
            problems.check(journal.name, checks.check_state, client, journal.name, until=until)
    leaks.expire_files(federation)
    until = time.monotonic() + CLEAN_UP_S
    problems.check("files", leaks.check_files, folder, leaks.EXPIRING, until=until)
    problems.check("files", leaks.check_journals, folder, journals, until=until)
