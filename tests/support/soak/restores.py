"""Loses the centre after a backup of the script's run, twice: with the sites' state, and without one site's."""

import logging
import shutil

from fl.journal.event_log import load_state
from tests.support.soak import checks
from tests.support.soak.workloads import ROUNDS, events_of
from tests.support.up import fl
from tests.support.waiting import wait_until

log = logging.getLogger(__name__)

TIMEOUT_S = 400.0


def check(federation, workload, injector, site):
    """Yield one line for each problem. ``site`` holds the run during the backup, and later loses its state."""
    backup, twin = federation.folder / "centre.backup", workload.journals[0]
    count = len(workload.journals)
    wait_until(lambda: workload.submit_if_idle() or len(workload.journals) > count, TIMEOUT_S, "not submitted")
    journal = workload.journals[-1]
    wait_until(lambda: events_of(journal, "round_committed"), TIMEOUT_S, "no round was committed", tick_s=0.02)
    with injector.frozen(site, "host"):
        _operate(federation.home.path, "server", "backup", backup)
    _await_end(federation, journal)

    log.info("restoring the centre")
    _restore(federation, backup, journal)
    _await_end(federation, journal)
    yield from checks.check_result(workload.kind, journal, twin)

    log.info("restoring it again, after %s has lost its state", site)
    _operate(federation.folder / site, "site", "state", "delete", journal.name)
    _restore(federation, backup, journal)
    run = _await_end(federation, journal)
    if run.row.state != "failed" or f"missing or damaged at {site} (round" not in run.reason or ", site-" in run.reason:
        yield f"without the state of {site}, the run is {run.row.state}: {run.reason}"
        return
    _operate(federation.home.path, "run", "resume", journal.name, "--reset-missing-state", "--detach")
    run = _await_end(federation, journal)
    if run.row.state != "completed" or not events_of(journal, "state_reset_allowed"):
        yield f"after the choice to continue without the state, the run is {run.row.state}: {run.reason}"
    elif not any(checks.check_result(workload.kind, journal, twin)):
        yield "the run equals its twin without a site's state, so the comparison proves nothing"


def _restore(federation, backup, journal):
    with federation.centre_lost():
        for path in federation.home.path.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        staged = federation.folder / "restored"  # because a restore cannot replace a mount point
        _operate(staged, "server", "restore", backup, "--confirm")
        for path in staged.iterdir():
            shutil.move(path, federation.home.path)
        staged.rmdir()
        restored = load_state(journal).committed_rounds
    assert 0 < restored < ROUNDS, f"the backup has {restored} rounds, so no round is repeated"


def _await_end(federation, journal):
    def ended():
        with federation.client() as client:
            run = client.run(journal.name)
        return run if run.row.state in ("completed", "failed") else None

    wait_until(ended, TIMEOUT_S, "the run did not end", tick_s=0.5)
    return ended()


def _operate(home, *words):
    done = fl(*words, home=home)
    assert done.returncode == 0, done.stderr
