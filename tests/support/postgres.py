"""Real PostgreSQL and PgBouncer servers for tests, in a temporary directory, run by a user who is not root."""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from fl.system.network import ports
from tests.support.waiting import wait_until

READY_S = 30.0


def programs() -> Path | None:
    """Return the binary directory of the newest installed PostgreSQL, or ``None``."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda path: int(path.parts[4]))
    return found[-1].parent if found else None


class PostgresServer:
    """A PostgreSQL server that runs until ``end``. Create databases with ``database``.

    Args:
        host: Listen address. If it is not loopback, clients from a private network may connect.
        primary: Makes this server a streaming replica of that one.
    """

    def __init__(self, host: str = "127.0.0.1", *, primary: PostgresServer | None = None) -> None:
        self._host = host
        bin_ = programs()
        assert bin_ is not None
        self._bin = bin_
        self._uid, self._gid = os.getuid(), os.getgid()
        if self._uid == 0:  # PostgreSQL refuses to run as root
            entry = pwd.getpwnam("nobody")
            self._uid, self._gid = entry.pw_uid, entry.pw_gid
        self.folder = Path(tempfile.mkdtemp(prefix="fl-postgres-"))
        os.chown(self.folder, self._uid, self._gid)
        self.port = ports.free_port()
        self._made = 0
        argv = ["-D", f"{self.folder}/data", "-U", "fl", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync"]
        if primary is None:
            self._run("initdb", *argv)
        else:
            self._run("pg_basebackup", *argv[:2], "-d", primary.address, "-R", "-c", "fast", "--no-sync")
        if host != "127.0.0.1":
            with (self.folder / "data/pg_hba.conf").open("a") as rules:
                rules.write("host all all 10.0.0.0/8 trust\n")
        self._process: subprocess.Popen[bytes] | None = None
        self.start()

    @property
    def address(self) -> str:
        """URL without a database."""
        return f"postgresql://fl@{self._host}:{self.port}"

    def start(self) -> None:
        """Start the server and wait until it is ready."""
        argv = [str(self._bin / "postgres"), "-D", f"{self.folder}/data", "-p", str(self.port), "-k", str(self.folder)]
        argv += ["-c", f"listen_addresses=127.0.0.1,{self._host}"]
        with (self.folder / "log").open("ab") as log:
            self._process = subprocess.Popen(argv, stdout=log, stderr=log, user=self._uid, group=self._gid)
        self._wait_for(self.port)

    def _wait_for(self, port: int) -> None:
        deadline = time.monotonic() + READY_S
        probe = [str(self._bin / "pg_isready"), "-q", "-h", "127.0.0.1", "-p", str(port)]
        while subprocess.run(probe).returncode:
            assert time.monotonic() < deadline, (self.folder / "log").read_text()
            time.sleep(0.05)

    def stop(self) -> None:
        """Stop the server immediately, as in a crash. Committed data is kept."""
        assert self._process is not None
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait(20)

    @contextlib.contextmanager
    def frozen(self, *, accepts_connections: bool = False) -> Iterator[None]:
        """Suspend the server's processes. The kernel still accepts connections and acknowledges packets.

        Args:
            accepts_connections: Whether only the existing client connections hang, and new ones work.
        """
        assert self._process is not None
        parent = self._process.pid
        if accepts_connections:
            query = "SELECT pid FROM pg_stat_activity WHERE application_name = 'fedfleet'"
            pids = [pid for (pid,) in self.query(query)]
        else:
            os.kill(parent, signal.SIGSTOP)
            pids = [*map(int, Path(f"/proc/{parent}/task/{parent}/children").read_text().split()), parent]
        try:
            _signal_all(pids, signal.SIGSTOP)
            yield
        finally:
            _signal_all(pids, signal.SIGCONT)

    def query(self, statement: str) -> list[tuple]:
        """Run a statement as the administrator, and return its rows."""
        import psycopg

        with psycopg.connect(f"{self.address}/postgres", autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def catch_up(self, primary: PostgresServer) -> None:
        """Wait until this replica has replayed all current commits of its primary."""
        ((position,),) = primary.query("SELECT pg_current_wal_flush_lsn()::text")
        wait_until(lambda: self.query(f"SELECT pg_last_wal_replay_lsn() >= '{position}'")[0][0], READY_S, "the replica")

    def promote(self) -> None:
        """Make this replica a primary."""
        assert self.query("SELECT pg_promote()") == [(True,)]

    @contextlib.contextmanager
    def pgbouncer(self, mode: str) -> Iterator[str]:
        """Run PgBouncer with this ``pool_mode`` in front of the server, and yield its URL without a database."""
        program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
        if program is None:
            pytest.skip("no PgBouncer is installed: apt-get install pgbouncer")
        port, config = ports.free_port(), self.folder / "pgbouncer.ini"
        config.write_text(
            f"[databases]\n* = host=127.0.0.1 port={self.port} user=fl\n[pgbouncer]\nlisten_addr = 127.0.0.1\n"
            f"listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = {mode}\n"
        )
        config.chmod(0o644)
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen([program, str(config)], stdout=log, stderr=log, user=self._uid, group=self._gid)
        try:
            self._wait_for(port)
            yield f"postgresql://fl@127.0.0.1:{port}"
        finally:
            process.kill()
            process.wait()

    def database(self) -> str:
        """Create an empty database and return its URL."""
        self._made += 1
        name = f"fedfleet{self._made}"
        self._run("createdb", "-h", "127.0.0.1", "-p", str(self.port), "-U", "fl", name)
        return f"{self.address}/{name}"

    def end(self) -> None:
        """Stop the server and delete its directory."""
        if self._process is not None and self._process.poll() is None:
            self.stop()
        shutil.rmtree(self.folder, ignore_errors=True)

    def _run(self, program: str, *argv: str) -> None:
        done = subprocess.run(
            [str(self._bin / program), *argv], user=self._uid, group=self._gid, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr


def _signal_all(pids: list[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
