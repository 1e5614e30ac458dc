"""A run outlives the failures of SuperLink, which holds its lease although it carries none of its messages."""

import contextlib
import socket
import sqlite3
import time

import pytest

from server.processes.superlink import EXECUTOR, HOST, SUPERLINK, is_healthy
from tests.support.centre import centre
from tests.support.link.sites import Echo, RunningSite, online, wait

pytestmark = [pytest.mark.federation, pytest.mark.timeout(600), pytest.mark.extended]


@contextlib.contextmanager
def start(home):
    """A centre with one site and an endless run."""
    with centre(home / "centre", sites=("site-1",), executor=True) as made:
        made.site = RunningSite(made.group, made.sites["site-1"].home, [made.address])
        wait(made, lambda: online(made))
        made.run = Echo(made, home, rounds=1_000_000, nodes=1, **{"size-mib": 1.0, "timeout-s": 60.0})
        made.run.until(1)
        yield made


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    """Lends one federation to the tests. After a failure, which may have ended its run, the next test gets another."""
    made = None

    @contextlib.contextmanager
    def lend():
        nonlocal made
        made = made or ends.enter_context(start(tmp_path_factory.mktemp("killed")))
        made.group.children[SUPERLINK].deaths.clear()
        try:
            yield made
        except BaseException:
            print(made.group.children[EXECUTOR].log.read_text()[-3000:], made.site.logs(), sep="\n")
            made = None
            ends.close()
            raise

    with contextlib.ExitStack() as ends:
        yield lend


def kill_superlink(made):
    """Nothing restarts it until the next call of ``wait``."""
    process = made.group.children[SUPERLINK].process
    process.kill()
    process.wait(60)


def assert_run_continues(made):
    """Rounds also continue without SuperLink, so wait until the ServerApp has renewed its lease there."""
    before = len(made.run.rounds)
    lease = execute(made, "SELECT active_until FROM task")
    wait(made, lambda: execute(made, "SELECT active_until FROM task") != lease, 90)
    wait(made, lambda: is_healthy(int(made.superlink.rpartition(":")[2]), made.superlink_ca), 90)
    made.run.until(len(made.run.rounds) + 2, 60)
    assert not made.control.run(made.run.run_id).is_finished
    assert all(facts["answered"] for facts in made.run.rounds[before:])


def test_a_run_outlives_connections_that_end_inside_tls(federation):
    """OpenSSL reports this for some of the calls that a crash interrupts. Here it does so for every call."""
    with federation() as it:
        kill_superlink(it)
        with socket.create_server((HOST, int(it.superlink.rpartition(":")[2]))) as port:
            port.settimeout(0.1)
            until, cut = time.monotonic() + 4.0, 0  # Flower's first two retries come within 3 s
            while time.monotonic() < until:
                with contextlib.suppress(TimeoutError), port.accept()[0] as connection:
                    cut += bool(connection.recv(65536))
        assert cut
        assert_run_continues(it)
        assert it.group.children[EXECUTOR].lives == 1


def execute(made, statement):
    with contextlib.closing(sqlite3.connect(made.home / "superlink/state.db", timeout=60)) as db, db:
        return db.execute(statement).fetchall()


def test_a_run_outlives_a_restart_that_outlasts_its_lease(federation):
    with federation() as it:
        kill_superlink(it)
        execute(it, "UPDATE task SET active_until = running_at")  # as after a minute
        assert_run_continues(it)


def test_heartbeats_continue_after_superlink_has_failed_to_store_one(federation):
    with federation() as it:
        log = it.group.children[SUPERLINK].log
        execute(
            it, "CREATE TRIGGER fault BEFORE UPDATE OF active_until ON task BEGIN SELECT RAISE(FAIL, 'injected'); END"
        )
        wait(it, lambda: "injected" in log.read_text(), 60)
        lease = execute(it, "SELECT active_until FROM task")
        execute(it, "DROP TRIGGER fault")
        wait(it, lambda: execute(it, "SELECT active_until FROM task") != lease, 60)
        it.run.until(len(it.run.rounds) + 2, 60)
