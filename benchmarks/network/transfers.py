"""File transfers between the real gateway and the link's code, compared with a bare TLS stream in the same run."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from pathlib import Path

from benchmarks.network import endpoints
from benchmarks.network.endpoints import REQUEST, Centre, Link, running_centre, running_link
from benchmarks.network.packet_path import REMOTE, packet_path
from benchmarks.network.relay import HOST, relay
from benchmarks.support.report import Row
from edge.home import Home
from fl.link import tcp_buffers, windows
from tests.support.link import netns

MB, MIB = 10**6, 1 << 20
RTT_S, BITS_PER_S = 0.15, 1e9
DIRECTIONS = ("download", "upload")
MIN_RATE_RATIO, MAX_CPU_RATIO, MIN_BUFFER_GAIN, MIN_DEFAULT_MB_PER_S = 0.7, 1.15, 2.0, 60
LINUX_SYSCTLS = {"net.ipv4.tcp_rmem": "4096 131072 6291456", "net.ipv4.tcp_wmem": "4096 16384 4194304"}


@contextlib.contextmanager
def _centre(host: str = HOST) -> Iterator[Centre]:
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name, running_centre(Path(name), host) as centre:
        yield centre


async def _transfer(
    centre: Centre,
    link: Link,
    bare_address: tuple[str, int],
    direction: str,
    size_bytes: int,
    *,
    bare_stores: bool,
    bare_bytes: int = 0,
) -> dict[str, tuple[float, float]]:
    """Transfer a new file both ways; return the seconds and both ends' CPU seconds of ``ours`` and of ``bare``."""
    results = {}

    @contextlib.contextmanager
    def measuring(name: str) -> Iterator[None]:
        os.sync()  # so that neither measurement includes the other's writeback
        began, cpu_s = time.monotonic(), time.process_time() + centre.call("cpu_s")
        yield
        results[name] = time.monotonic() - began, time.process_time() + centre.call("cpu_s") - cpu_s

    is_upload, message_id = direction == "upload", os.urandom(8).hex()
    digest = centre.call("publish", 0 if is_upload else size_bytes)
    update = link.write_update(size_bytes if is_upload else 0)
    centre.call("deliver", message_id, digest)
    centre.call("store_bare", bare_stores)
    with measuring("ours"):
        if is_upload:
            if bare_stores:
                centre.call("recycle_uploads")  # the baseline removes its previous file
            await link.upload(message_id, update)
        else:
            await link.download(message_id, digest)
    if bare_bytes and bare_bytes < size_bytes:
        size_bytes = bare_bytes
        if is_upload:
            os.truncate(update, size_bytes)
        else:
            centre.call("publish", size_bytes)
    with centre.connect_bare(*bare_address) as stream, measuring("bare"):
        stream.sendall(REQUEST.pack(is_upload, size_bytes))
        if is_upload:
            endpoints.send_file(stream, update)
            stream.recv(1)
        else:
            endpoints.receive_file(stream, size_bytes, link.home.path / "bare" if bare_stores else None)
    update.unlink()
    return results


def _first_transfer_s(
    centre: Centre, home: Home, host: str, ports: tuple[int, int], direction: str, size_bytes: int, bare_bytes: int = 0
) -> tuple[float, float]:
    """Time the first transfer on a new connection, after its handshake: ours, and the baseline's."""

    async def measure() -> dict[str, tuple[float, float]]:
        async with running_link(home, f"{host}:{ports[0]}") as link:
            return await _transfer(
                centre, link, (host, ports[1]), direction, size_bytes, bare_stores=False, bare_bytes=bare_bytes
            )

    results = asyncio.run(measure())
    return results["ours"][0], results["bare"][0]


def first_transfer(quick: bool) -> Iterator[Row]:
    """The first 100 MB on a connection of 150 ms and 1 Gbit/s. The baseline neither hashes nor stores the data."""
    size_bytes = 100 * MB
    with (
        _centre() as centre,
        relay(centre.port, rtt_s=RTT_S, bits_per_s=BITS_PER_S) as ours,
        relay(centre.bare_port, rtt_s=RTT_S, bits_per_s=BITS_PER_S) as bare,
    ):
        home = centre.enrol("site-1")
        for direction in DIRECTIONS:
            trials = [
                _first_transfer_s(centre, home, HOST, (ours.port, bare.port), direction, size_bytes)
                for _ in range(1 if quick else 5)
            ]
            ours_s, bare_s = map(statistics.median, zip(*trials, strict=True))
            yield Row(
                f"first_{direction}_ratio",
                bare_s / ours_s,
                "of bare TLS's rate",
                f"{bare_s:.2f} s (bare TLS), against {ours_s:.2f} s",
                f"{RTT_S + 8 * size_bytes / BITS_PER_S:.2f} s",
                f"≥ {MIN_RATE_RATIO}",
                bare_s / ours_s >= MIN_RATE_RATIO,
            )


def transfer_cpu(quick: bool) -> Generator[Row]:
    """CPU time of both ends per GB on loopback, after two rounds, against a TLS stream that is hashed and stored."""
    size_bytes, rounds, warm_up = (200 * MB, 3, 2) if quick else (1000 * MB, 5, 2)

    async def measure(centre: Centre, home: Home, direction: str) -> list[dict[str, tuple[float, float]]]:
        async with running_link(home, f"{HOST}:{centre.port}") as link:
            return [
                await _transfer(centre, link, (HOST, centre.bare_port), direction, size_bytes, bare_stores=True)
                for _ in range(warm_up + rounds)
            ]

    with _centre() as centre:
        home = centre.enrol("site-1")
        for direction in DIRECTIONS:
            trials = asyncio.run(measure(centre, home, direction))[warm_up:]
            ours, bare = (statistics.median(it[name][1] for it in trials) * 1e9 / size_bytes for name in trials[0])
            yield Row(
                f"{direction}_cpu_ratio",
                ours / bare,
                "× TLS, hashed and stored",
                f"{bare:.2f} CPU-s per GB, against {ours:.2f}",
                "–",
                f"≤ {MAX_CPU_RATIO}",
                ours / bare <= MAX_CPU_RATIO,
                comparison=(
                    f"{ours:.2f} CPU-s per GB",
                    f"TLS, hashed and stored: {bare:.2f} CPU-s per GB",
                    f"{ours / bare:.2f} times as much",
                ),
            )


def upload_memory(quick: bool) -> Iterator[Row]:
    """The growth of the gateway's memory while many sites upload at once, much faster than its disk writes."""
    sites, seconds = (30, 5) if quick else (200, 15)

    async def measure(centre: Centre, homes: list[Home]) -> float:
        async with contextlib.AsyncExitStack() as ends:
            links = [await ends.enter_async_context(running_link(home, f"{HOST}:{centre.port}")) for home in homes]
            update = links[0].write_update(200 * MB)
            centre.call("deliver", "message", "")
            centre.call("slow_down_disk", 100 * MB)
            before_bytes = peak_bytes = centre.process.memory_info().rss
            uploads = []
            for link in links:  # one after another, so that the first ones get large windows
                uploads.append(asyncio.create_task(link.upload("message", update)))
                await asyncio.sleep(0.02)
            for _ in range(seconds * 20):
                await asyncio.sleep(0.05)
                peak_bytes = max(peak_bytes, centre.process.memory_info().rss)
            for upload in uploads:
                upload.cancel()
            await asyncio.wait(uploads)
        return (peak_bytes - before_bytes) / MIB

    with _centre() as centre:
        growth_mib = asyncio.run(measure(centre, [centre.enrol(f"site-{number}") for number in range(sites)]))
    # Besides its window, an upload has one chunk that is being written and one that waits for it.
    bound_mib = (windows.UPLOAD_POOL_BYTES + 3 * sites * windows.FIRST_UPLOAD_BYTES) / MIB
    yield Row(
        f"gateway_memory_{sites}_uploads",
        growth_mib,
        "MiB",
        "–",
        f"{sites * windows.MAX_WINDOW_BYTES // MIB} MiB (the HTTP/2 windows)",
        f"≤ {bound_mib:.0f}",
        growth_mib <= bound_mib,
    )


def download_cpu(quick: bool) -> Iterator[Row]:
    """The first row of ``transfer_cpu``."""
    with contextlib.closing(transfer_cpu(quick)) as rows:
        yield next(rows)


def default_buffers(quick: bool) -> Iterator[Row]:
    """A site's first transfer over the kernel's TCP at 150 ms and 1 Gbit/s, with Linux's default limits. Needs root."""
    for direction, (ours, single) in _kernel_rates("default", quick).items():
        baseline, limit = f"{single:.0f} MB/s (one TLS connection)", f"{BITS_PER_S / 8 / MB:.0f} MB/s"
        target, is_met = f"≥ {MIN_DEFAULT_MB_PER_S}", ours >= MIN_DEFAULT_MB_PER_S
        comparison = (
            f"{ours:.3g} MB/s",
            f"one TLS connection: {single:.0f} MB/s",
            f"{ours / single:.0f} times as fast",
        )
        yield Row(f"default_buffers_{direction}", ours, "MB/s", baseline, limit, target, is_met, comparison)


def socket_buffers(quick: bool) -> Iterator[Row]:
    """The same with the limits that ``fl fleet`` sets, against one TLS connection with the default ones."""
    for direction, (ours, bare) in _kernel_rates("raised", quick).items():
        _, single = _kernel_rates("default", quick)[direction]
        baseline, limit = f"{single:.0f} MB/s (one TLS connection, default limits)", f"{bare:.0f} MB/s (bare TLS)"
        target, is_met = f"≥ {MIN_BUFFER_GAIN} × the baseline", ours / single >= MIN_BUFFER_GAIN
        yield Row(f"kernel_tcp_{direction}", ours, "MB/s", baseline, limit, target, is_met)


@functools.cache
def _kernel_rates(limits: str, quick: bool) -> dict[str, list[float]]:
    """Return fedfleet's and bare TLS's rate in MB/s, by direction."""
    if reason := netns.why_not():
        raise SystemExit(f"transfers over the kernel's TCP cannot be measured: this {reason}")
    argv = ["unshare", "--net", sys.executable, "-m", __name__, limits, str((200 if quick else 500) * MB)]
    return dict(json.loads(subprocess.run(argv, stdout=subprocess.PIPE, check=True, timeout=300).stdout))


def _in_namespace(limits: str, size_bytes: int) -> dict[str, tuple[float, float]]:
    if os.readlink("/proc/self/ns/net") == os.readlink(f"/proc/{os.getppid()}/ns/net"):
        raise SystemExit(
            "this changes sysctls, so it needs its own network namespace: run python -m benchmarks.network"
        )
    for key, value in (LINUX_SYSCTLS if limits == "default" else tcp_buffers.SYSCTLS).items():
        Path("/proc/sys", *key.split(".")).write_text(value)
    bare_bytes, results = size_bytes // 4 if limits == "default" else size_bytes, {}  # which is that much slower
    with packet_path(RTT_S, BITS_PER_S), _centre("0.0.0.0") as centre:
        home, ports = centre.enrol("site-1"), (centre.port, centre.bare_port)
        for direction in DIRECTIONS:
            ours_s, bare_s = _first_transfer_s(centre, home, REMOTE, ports, direction, size_bytes, bare_bytes)
            results[direction] = size_bytes / MB / ours_s, bare_bytes / MB / bare_s
    return results


if __name__ == "__main__":
    print(json.dumps(_in_namespace(sys.argv[1], int(sys.argv[2]))))
