"""On the SuperLink route, no round stalls when SuperLink crashes between a database write and its response.

At each of these points, unmodified Flower loses a message: it marks the message as delivered and never resends it.
"""

import contextlib
import socket
import sqlite3
import time

import pytest

from server.processes.superlink import EXECUTOR, HOST, SUPERLINK
from tests.support import killed_superlink
from tests.support.centre import centre
from tests.support.link.sites import Echo, RunningSite, online, wait

pytestmark = [pytest.mark.federation, pytest.mark.timeout(600), pytest.mark.extended]

INSTANTS = [
    ("runtime.push_messages", 1),
    ("fleet.pull_messages", 1),
    ("fleet.pull_object", 3),
    ("fleet.confirm_message_received", 1),
    ("fleet.push_messages", 1),
    ("fleet.push_object", 1),
    ("fleet.push_object", 4),
    ("claim_replies", 1),
    ("runtime.pull_messages", 1),
    ("runtime.pull_object", 2),
    ("runtime.confirm_message_received", 1),
]


@contextlib.contextmanager
def start(home):
    """A centre with one site and an endless run."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in killed_superlink.environment(home / "wish").items():
            patch.setenv(name, value)
        with centre(home / "centre", sites=("site-1",), executor=True, route="superlink") as made:
            site = RunningSite(made.group, made.sites["site-1"].home, [made.address])
            wait(made, lambda: online(made))
            made.run = Echo(made, home, rounds=1_000_000, nodes=1, **{"size-mib": 1.0, "timeout-s": 60.0})
            made.run.until(1)
            made.site, made.wish = site, home / "wish"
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


@pytest.mark.parametrize(("step", "call"), INSTANTS)
def test_no_round_waits_for_a_message_lost_in_a_superlink_crash(federation, step, call):
    with federation() as it:
        before, superlink = len(it.run.rounds), it.group.children[SUPERLINK]
        lives = superlink.lives
        killed_superlink.die_after(it.wish, step, call)
        wait(it, lambda: superlink.lives > lives, 60)
        it.run.until(len(it.run.rounds) + 2)
        for facts in it.run.rounds[before:]:
            assert facts["missing"] == 0, f"the round waited for its timeout: {facts}"
            # The only unrecoverable case: Flower deletes a reply before it returns it.
            assert facts["answered"] or step == "runtime.pull_messages", facts


def test_a_run_outlives_connections_that_end_inside_tls(federation):
    """OpenSSL reports this for some of the calls that a crash interrupts. Here it does so for every call."""
    with federation() as it:
        superlink, executor = it.group.children[SUPERLINK], it.group.children[EXECUTOR]
        killed_superlink.die_after(it.wish, "fleet.pull_messages")  # the ServerApp is waiting for a reply
        superlink.process.wait(60)  # nothing restarts it until the next call of ``wait``
        with socket.create_server((HOST, int(it.superlink.rpartition(":")[2]))) as port:
            port.settimeout(0.1)
            until, cut = time.monotonic() + 4.0, 0  # Flower's first two retries come within 3 s
            while time.monotonic() < until:
                with contextlib.suppress(TimeoutError), port.accept()[0] as connection:
                    cut += bool(connection.recv(65536))
        assert cut
        it.run.until(len(it.run.rounds) + 2, 60)
        assert executor.lives == 1


def execute(made, statement):
    with contextlib.closing(sqlite3.connect(made.home / "superlink/state.db", timeout=60)) as db, db:
        return db.execute(statement).fetchall()


def test_a_run_outlives_a_restart_that_outlasts_its_lease(federation):
    with federation() as it:
        killed_superlink.die_after(it.wish, "fleet.pull_messages")
        it.group.children[SUPERLINK].process.wait(60)
        execute(it, "UPDATE task SET active_until = running_at")  # as after a minute
        it.run.until(len(it.run.rounds) + 2, 90)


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
