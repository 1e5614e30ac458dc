"""Gigabyte models in a real federation: memory at the centre, and throughput."""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
import socket
import ssl
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.support.processes import PARTS, Watch
from benchmarks.support.report import Row
from fl.journal import events
from fl.journal.event_log import Journal, load_state, read
from fl.journal.state import Record
from fl.link.files import PartialFile
from fl.runfile import RunConfig
from server.flower import certificates, fab
from server.local import FederationConfig, LocalFederation

APP = Path(__file__).parents[1] / "apps" / "sizes"
MB, GB, TINY = 10**6, 10**9, 1000
LONGEST_S = 1800


@dataclasses.dataclass(frozen=True)
class Measured:
    """The journal and peak memory of a finished run."""

    records: list[Record]
    memory: Watch

    def seconds(self, begins: type, ends: type) -> float:
        """Return the time from the last event of one type to the last of another."""
        last = {type(record.event): record.clock_s for record in self.records}
        return last[ends] - last[begins]


def central_memory(quick: bool) -> list[Row]:
    """Measure peak memory with models of 100 MB, 1 GB and 5 GB (45 GB of disk), relative to a 1 kB model."""
    rows = []
    with _federation(2) as (running, idle):
        for size in (100 * MB,) if quick else (100 * MB, GB, 5 * GB):
            if shutil.disk_usage(running.home).free < 9 * size:
                print(f"skipped: {size // MB} MB, for which the disk is too small", file=sys.stderr)
                continue
            found = _run(running, size)
            over = {part: found.memory.peak_mib[part] - idle.memory.peak_mib[part] for part in PARTS}
            each = ", ".join(f"{part} {idle.memory.peak_mib[part]} {mib:+}" for part, mib in over.items())
            most, took_s = max(over.values()), found.seconds(events.RoundOpened, events.RoundCommitted)
            unit = f"MiB over idle; the round took {took_s:.0f} s"
            print(f"{size // MB} MB: {each} {unit}", file=sys.stderr)
            rows.append(Row(f"central_memory_{size // MB}_mb", most, unit, each, "0", "≤ 250", most <= 250))
    return rows


def line_share(quick: bool) -> list[Row]:
    """Measure download throughput to one site and to eight, including hashing and storing, relative to raw TLS."""
    rows, most = [], 2 if quick else 8
    with _federation(most, shares_imports=True) as (running, _):
        for sites, size, target in ((1, 600 * MB, 60), (most, 250 * MB, 80)):
            size //= 10 if quick else 1
            found = _run(running, size, train=1, evaluate=sites)
            rate = sites * size / found.seconds(events.EvaluationOpened, events.EvaluationLanded)
            tls_rate = tls_stream(running.home / f"tls-{sites}", size)
            stored = tls_stream(running.home / f"stored-{sites}", sites * size, is_stored=True)
            share, unit, limit = 100 * rate / tls_rate, f"%: {rate / MB:.0f} MB/s", f"TLS 1.3: {tls_rate / MB:.0f} MB/s"
            bare = f"that stream, hashed and stored: {100 * stored / tls_rate:.0f} %"
            rows.append(Row(f"line_share_{sites}", share, unit, bare, limit, f"≥ {target}", share >= target))
    return rows


@contextlib.contextmanager
def _federation(sites: int, *, shares_imports: bool = False) -> Iterator[tuple[LocalFederation, Measured]]:
    """Yield a federation after a warm-up run, and that run's measurements."""
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        config = FederationConfig(home=Path(name) / "home", sites=sites, shares_imports=shares_imports)
        with LocalFederation(config, say=lambda line: print(line, file=sys.stderr)) as running:
            yield running, _run(running, TINY)


def _run(running: LocalFederation, size_bytes: int, *, train: int | float = 1.0, evaluate: int = 0) -> Measured:
    """Run a round in which ``train`` sites train and ``evaluate`` sites evaluate."""
    config = RunConfig.from_dict({
        "task": {"name": "sizes", "bytes": size_bytes},
        "run": {"rounds": 1},
        "round": {"cohort": train, "quorum": 1.0, "attempts": 1, "deadline_s": LONGEST_S},
        "evaluation": {"sites_every": min(evaluate, 1), "cohort": evaluate or 1},
    })  # fmt: skip
    directory, memory = running.home / f"journal-{size_bytes}", Watch()
    with Journal.create(directory, config.to_dict()):
        ends_at = time.monotonic() + LONGEST_S
    running.control.start_run(fab.from_directory(APP), {"journal": str(directory)})
    while load_state(directory).status not in ("completed", "failed") and time.monotonic() < ends_at:
        running.poll()
        if not evaluate:  # sampling memory would take CPU time from a throughput measurement
            memory.look()
        time.sleep(0.2)
    records = list(read(directory))
    failed = [record.event for record in records if isinstance(record.event, events.ReplyFailed)]
    if failed or load_state(directory).status != "completed":
        raise RuntimeError(f"the round with {size_bytes} bytes failed: {failed or records[-1].event}")
    shutil.rmtree(directory / "rounds")
    return Measured(records, memory)


def tls_stream(keys: Path, size_bytes: int, *, is_stored: bool = False) -> float:
    """Return the bytes per second of one TLS stream on loopback, into memory or, as at a site, into a hashed file."""
    files, piece = certificates.create(keys), bytearray(MB)
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile=files.ca)
    server.load_cert_chain(files.certificate, files.key)
    server.minimum_version = ssl.TLSVersion.TLSv1_3

    def send(listening: socket.socket) -> None:
        with server.wrap_socket(listening.accept()[0], server_side=True) as connection:
            for _ in range(size_bytes // MB):
                connection.sendall(piece)

    with socket.create_server(("127.0.0.1", 0)) as listening, ThreadPoolExecutor(1) as thread:
        sending, buffer = thread.submit(send, listening), bytearray(MB)
        with client.wrap_socket(
            socket.create_connection(listening.getsockname()), server_hostname="127.0.0.1"
        ) as connection:
            began = time.perf_counter()
            received = (
                _store(connection, keys / "file") if is_stored else sum(iter(lambda: connection.recv_into(buffer), 0))
            )
        sending.result()
    return received / (time.perf_counter() - began)


def _store(connection: socket.socket, path: Path) -> int:
    """Store a stream, writing each chunk while the next is read, and return its size in bytes."""
    with (
        contextlib.closing(PartialFile(path, "")) as file,
        connection.makefile("rb") as stream,
        ThreadPoolExecutor(1) as thread,
    ):
        written = thread.submit(file.write, b"")
        while piece := stream.read(MB):
            written.result()
            written = thread.submit(file.write, piece)
    return file.size_bytes
