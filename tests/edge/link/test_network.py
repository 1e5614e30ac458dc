"""The link on realistic networks: packet loss, latency, low bandwidth, partitions during an upload, and crashes.

Each test prints its duration. A partition lasts until the link has lost its connection and failed to reconnect; set
FEDFLEET_PARTITION_S to 600 for a ten-minute one.
"""

import asyncio
import contextlib
import os
import signal
import sys
import time

import pytest

from fl.system.network import ports
from tests.support.link.direct_centre import answer, id_of
from tests.support.link.file_centre import FileCentre
from tests.support.link.fleet_centre import object_id
from tests.support.link.netns import Wire, needs_namespaces
from tests.support.link.world import World, make_home, read, serving, until

pytestmark = [needs_namespaces, pytest.mark.timeout(900)]

PARTITION_S = float(os.environ.get("FEDFLEET_PARTITION_S", "0"))
UPDATE = os.urandom(3 << 20)


@contextlib.asynccontextmanager
async def site_behind(wire, tmp_path):
    """A centre here, and a link in the wire's namespace."""
    centre = FileCentre(tmp_path / "files")
    home, authority, site = make_home(tmp_path / "site", [f"{wire.here}:1"], longest_backoff_s=2.0)
    async with serving(centre, authority, host=wire.here) as (server, port):
        text = home.site_file.read_text().replace(f"{wire.here}:1", f"{wire.here}:{port}")
        home.site_file.write_text(text)
        it = World(home, centre, server, port, authority, site, ports.free_port(), line=wire)
        async with link_of(it):
            yield it


@contextlib.asynccontextmanager
async def link_of(it):
    """Run the link's process, and kill it with SIGKILL afterwards."""
    argv = [*it.line.prefix, sys.executable, "-m", "edge.link", "--home", str(it.home.path), "--port", str(it.port)]
    with (it.home.path / "link.log").open("ab") as log:
        process = await asyncio.create_subprocess_exec(*argv, stdout=log, stderr=log)
    try:
        hellos_before = len(it.centre.hellos)
        await until(lambda: len(it.centre.hellos) > hellos_before, 90)
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(signal.SIGKILL)
        await process.wait()


async def work(it, update=UPDATE):
    """Send a message, and answer it as the runner does; return the message."""
    message = await it.centre.deliver_model()
    await answer(it.home, message, update)
    return message


async def partly_uploaded(it):
    await until(lambda: it.centre.counters.total.up_bytes, 120)
    assert not it.centre.answers


async def received_once(it, message, update=UPDATE):
    await until(lambda: it.centre.answers, 300)
    assert it.centre.came(id_of(message), update)
    assert it.centre.counters.total.up_bytes == len(update), "a byte was taken twice"


def print_timing(what, began, it):
    print(f"{what}: {time.monotonic() - began:.1f} s, {it.line.lost} packets lost")


@pytest.mark.extended
def test_loss_of_5_percent_80_ms_and_1_mbit(tmp_path):
    async def scenario():
        with Wire(loss=0.05, delay_s=0.08, bits_per_s=1_000_000) as wire:
            async with site_behind(wire, tmp_path) as it:
                began = time.monotonic()
                update = UPDATE[: 1 << 20]
                await received_once(it, await work(it, update), update)
                print_timing("1 MiB up over a bad connection", began, it)
                assert wire.lost > 10

    asyncio.run(scenario())


@pytest.mark.extended
def test_a_long_partition_in_the_middle_of_an_upload(tmp_path):
    async def scenario():
        with Wire(delay_s=0.02, bits_per_s=6_000_000) as wire:
            async with site_behind(wire, tmp_path) as it:
                message = await work(it)
                await partly_uploaded(it)
                wire.cut()
                cut_at = time.monotonic()
                await until(lambda: "timed out" in read(it.home.status)["waits_for"], 90)
                await asyncio.sleep(max(0.0, cut_at + PARTITION_S - time.monotonic()))
                assert not it.centre.came(id_of(message), UPDATE)
                wire.mend()
                began = time.monotonic()
                await received_once(it, message)
                print_timing(f"whole again after {began - cut_at:.0f} s of silence", began, it)

    asyncio.run(scenario())


@pytest.mark.extended
def test_the_link_is_killed_in_the_middle_of_an_upload(tmp_path):
    async def scenario():
        with Wire(delay_s=0.02, bits_per_s=6_000_000) as wire:
            async with site_behind(wire, tmp_path) as it:
                message = await work(it)
                await partly_uploaded(it)
                with contextlib.suppress(ProcessLookupError):
                    os.kill(_pid(it), signal.SIGKILL)
                await asyncio.sleep(1)
                assert not it.centre.came(id_of(message), UPDATE)
                began = time.monotonic()
                async with link_of(it):
                    await received_once(it, message)
                print_timing("whole after the link's death", began, it)

    asyncio.run(scenario())


def _pid(it):
    return read(it.home.status)["pid"]


@pytest.mark.extended
def test_the_gateway_is_replaced_in_the_middle_of_an_upload(tmp_path):
    async def scenario():
        with Wire(delay_s=0.02, bits_per_s=6_000_000) as wire:
            async with site_behind(wire, tmp_path) as it:
                message = await work(it)
                await partly_uploaded(it)
                await it.server.stop(0)
                await asyncio.sleep(1)
                assert not it.centre.came(id_of(message), UPDATE)
                began = time.monotonic()
                async with serving(it.centre, it.authority, host=wire.here, port=it.centre_port):
                    await received_once(it, message)
                print_timing("whole after the gateway's restart", began, it)

    asyncio.run(scenario())


@pytest.mark.extended
def test_a_dead_connection_is_detected_and_replaced_promptly(tmp_path):
    async def scenario():
        with Wire(delay_s=0.01) as wire:
            async with site_behind(wire, tmp_path) as it:
                await until(lambda: it.home.status.exists() and read(it.home.status)["state"] == "connected")
                wire.cut()
                await until(lambda: read(it.home.status)["state"] == "away", 90)
                wire.mend()
                began, before = time.monotonic(), len(it.centre.hellos)
                await until(lambda: len(it.centre.hellos) > before, 60)
                print_timing("found again", began, it)

    asyncio.run(scenario())


@pytest.mark.extended
def test_file_transfers_survive_packet_loss_and_resume_after_a_long_partition(tmp_path):
    async def scenario():
        content = UPDATE[: 600 * 1024]
        with Wire(loss=0.05, delay_s=0.04, bits_per_s=1_000_000) as wire:
            async with site_behind(wire, tmp_path) as it:
                centre = it.centre
                it.home.policy.write_text("[limits]\nupload_mbit_per_s = 1\n")
                message = await centre.deliver_model(content)
                await answer(it.home, message, content)
                await until(lambda: centre.counters.total.up_bytes > 100_000, 120)
                wire.cut()
                cut_at = time.monotonic()
                await until(lambda: "timed out" in read(it.home.status)["waits_for"], 90)
                await asyncio.sleep(max(0.0, cut_at + PARTITION_S - time.monotonic()))
                assert not centre.came(id_of(message), content)
                wire.mend()
                await received_once(it, message, content)
                await until((it.home.files / object_id(content)).exists, 180)

    asyncio.run(scenario())
