"""Releases travel from the real gateway to the real link, and only verified ones reach the model server."""

import asyncio
import dataclasses
import datetime
import logging
import shutil
import signal
import subprocess
import sys

import grpc
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from edge.connection import limits
from edge.serving import assignments, controller, downloads
from fl.link import link_pb2, link_pb2_grpc
from fl.link.files import PartialFile
from fl.policy import loader
from fl.policy.signatures import PINNED
from fl.serving import signing
from fl.serving.release import Assignment
from fl.system.network import ports
from server.gateway import releases as gateway_releases
from server.registry import releases as registry
from tests.support import control_planes, releases
from tests.support.centre import channel
from tests.support.egress import entries
from tests.support.link.fleet_centre import FleetCentre
from tests.support.link.killed_link import KILL_POINTS
from tests.support.link.releases import SITE, Delivery
from tests.support.link.world import link, until, world

MIB = 1 << 20
STRANGER = Ed25519PrivateKey.from_private_bytes(bytes(32))
SLOW = "[limits]\ndownload_mbit_per_s = 2\n"


@pytest.fixture(autouse=True)
def quick(monkeypatch, caplog):
    for module, name in [
        (assignments, "TICK_S"),
        (assignments, "FIRST_RETRY_S"),
        (controller, "TICK_S"),
        (downloads, "POLL_S"),
        (gateway_releases, "POLL_EVERY_S"),
    ]:
        monkeypatch.setattr(module, name, 0.05)
    caplog.set_level(logging.INFO, "edge.serving")


@pytest.fixture
def it(tmp_path):
    with Delivery(tmp_path) as made:
        yield made


def serving_v1(it, scenario):
    """Run a scenario while the link is up, starting with version 1 active."""

    async def run():
        async with it.link():
            it.release()
            await it.reaches(1, "active")
            it.requests.clear()
            await scenario()

    asyncio.run(run())


async def settle(it):
    """Wait for ten more calls to the gateway, in which time the site would have retried a download."""
    calls = it.gateway.gateway.counters.total.calls
    await until(lambda: it.gateway.gateway.counters.total.calls >= calls + 10)


def logged(caplog, text):
    return [line for line in caplog.messages if line.startswith("release ") and text in line]


def force(monkeypatch, *assigned):
    """Make the centre assign these, as a compromised one could."""
    monkeypatch.setattr(registry, "assignments", lambda session, site: assigned)


def test_a_release_is_served_and_a_withdrawal_restores_the_previous_one(it):
    async def scenario():
        _, file = it.release(size_bytes=MIB)
        served = await it.reaches(2, "active")
        assert (it.answering(), served.previous, served.requests) == (2, 1, None)
        assert (it.models / "production/2/model.onnx").read_bytes() == file.read_bytes()
        assert it.status.centre.limits.usage.today().down_bytes >= file.stat().st_size
        it.fleet.actions.releases.withdraw(control_planes.OPERATOR, "production", "default", 2)
        assert (await it.reaches(2, "withdrawn")).active == 1
        await until(lambda: it.answering() == 1)
        assert it.requests == [0]
        reported = {(entry["latest"], entry["rollout"]) for entry in entries(it.home, "serving")}
        assert reported >= {(1, "active"), (2, "active"), (2, "withdrawn")}

    serving_v1(it, scenario)


def test_a_withdrawal_applies_while_the_policy_is_invalid_but_a_release_waits(it):
    async def scenario():
        it.release()
        await it.reaches(2, "active")
        it.allow("typo = 1")
        it.fleet.actions.releases.withdraw(control_planes.OPERATOR, "production", "default", 2)
        await until(lambda: it.answering() == 1)
        it.release()
        await settle(it)
        assert it.requests == [0]
        it.allow()
        await it.reaches(3, "active")

    serving_v1(it, scenario)


def test_an_unknown_signer_is_refused_before_the_download_until_the_owner_pins_the_key(it, caplog):
    async def scenario():
        signed, _ = it.release(key=STRANGER)
        served = await it.reaches(2, "refused")
        assert served.reason == f"the release's signer {signed.key} is not in serving.keys of this site's policy"
        await settle(it)
        assert (it.requests, it.answering(), len(logged(caplog, served.reason))) == ([], 1, 1)
        it.allow(keys=[it.key, signed.key])
        await it.reaches(2, "active")
        it.allow()
        await until(lambda: it.answering() == 1)

    serving_v1(it, scenario)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda data: data[:500] + bytes([data[500] ^ 1]) + data[501:], "the received file has the digest"),
        (lambda data: data + b"more", "the centre sends"),
        (lambda data: data[:-1], "the centre sends"),
    ],
    ids=["a changed byte", "longer", "shorter"],
)
def test_a_changed_file_is_refused_after_one_download(it, caplog, change, reason):
    async def scenario():
        it.allow("[limits]\nmib_per_day = 0")
        _, file = it.release(size_bytes=MIB)
        await it.reaches(2, "waiting")
        file.write_bytes(change(file.read_bytes()))
        it.allow()
        served = await it.reaches(2, "refused")
        assert served.reason.startswith(f"the model file does not match the signed release: {reason}")
        await settle(it)
        assert (it.requests, it.answering(), it.partial_bytes()) == ([0], 1, 0)
        assert len(logged(caplog, served.reason)) == 1
        it.release()
        await it.reaches(3, "active")

    serving_v1(it, scenario)


def test_a_replayed_signature_is_refused(it, caplog, monkeypatch):
    async def scenario():
        old, _ = it.release()
        for number in (2, 3, 4):
            await it.reaches(number, "active")
            if number < 4:
                it.release()
        it.requests.clear()
        force(monkeypatch, Assignment(release=old, project="default", alias="production"))
        await until(lambda: "release 2 of production is older than release 4" in it.served().reason)
        await settle(it)
        assert (it.requests, it.answering(), len(logged(caplog, "is older"))) == ([], 4, 1)

    serving_v1(it, scenario)


@pytest.mark.parametrize("forgery", ["number", "alias"])
def test_a_signature_cannot_be_moved_to_another_number_or_alias(it, monkeypatch, forgery):
    async def scenario():
        force(monkeypatch)
        genuine, _ = it.release()
        signed = signing.sign(dataclasses.replace(signing.parse(genuine), alias="staging"), releases.KEY)
        reason = "the release was signed for default/staging, not for default/production"
        if forgery == "number":
            signed = dataclasses.replace(genuine, document=genuine.document.replace('"number":2', '"number":9'))
            reason = "the release's signature does not match its document"
        force(monkeypatch, Assignment(release=signed, project="default", alias="production"))
        assert (await it.reaches(signing.claimed_number(signed), "refused")).reason == reason
        assert (it.requests, it.answering()) == ([], 1)
        force(monkeypatch, Assignment(release=genuine, project="default", alias="production"))
        await it.reaches(2, "active")  # an unverified number must not block the versions below it

    serving_v1(it, scenario)


def test_a_model_that_the_policy_does_not_list_is_refused_and_not_reported_as_served(it, caplog, monkeypatch):
    async def scenario():
        signed = it.fleet.signed(b"a model", alias="staging")
        escape = Assignment(release=signed, project="default", alias="../keys")
        force(monkeypatch, Assignment(release=signed, project="default", alias="staging"), escape)
        await until(lambda: it.report().refused)
        await settle(it)
        (refused,) = it.report().refused
        assert (refused.reason, refused.count) == (
            "the model staging is not in serving.models of this site's policy",
            1,
        )
        assert [model.alias for model in it.report().serving] == ["production"]
        assert (it.requests, it.answering(), len(logged(caplog, refused.reason))) == ([], 1, 1)
        assert "ignored a release from the centre: '../keys' is not valid as a model alias" in caplog.messages

    serving_v1(it, scenario)


def test_a_site_receives_a_release_only_while_its_owner_opts_in(it):
    async def scenario():
        it.home.policy.unlink()
        it.release()
        async with it.link():
            await until(lambda: it.report().serving == ())
            assert it.requests == []
            it.allow()
            await it.reaches(1, "active")
            it.allow(models=())
            await until(lambda: it.answering() is None and it.report().serving == ())
            assert it.report().refused == ()

    asyncio.run(scenario())


def test_a_signed_policy_allows_serving_only_with_its_signature(it):
    async def scenario():
        (it.home.path / PINNED).write_text(STRANGER.public_key().public_bytes_raw().hex())
        it.release()
        async with it.link():
            await until(lambda: it.report().waits_for == "a valid policy file")
            assert (it.report().serving, it.requests) == ((), [])
            loader.sign(it.home.policy, STRANGER)
            await it.reaches(1, "active")

    asyncio.run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("is_noticed_early", [True, False])
def test_a_full_model_volume_delays_a_release_until_space_is_freed(it, caplog, monkeypatch, is_noticed_early):
    it.models.mkdir(exist_ok=True)
    argv = ["mount", "-t", "tmpfs", "-o", "size=24m", "none", it.models]
    if subprocess.run(argv, capture_output=True, check=False).returncode:
        pytest.skip("needs permission to mount a small volume")
    it.callback(subprocess.run, ["umount", "--lazy", it.models], check=True)
    other, write = it.models / ".other", PartialFile.write

    def fill_first(file, piece):
        if len(piece) and not other.exists():
            other.write_bytes(bytes(shutil.disk_usage(it.models).free))
        write(file, piece)

    async def scenario():
        with monkeypatch.context() as patch:
            if is_noticed_early:
                other.write_bytes(bytes(7 * MIB))
            else:
                patch.setattr(PartialFile, "write", fill_first)
            it.release(size_bytes=2 * MIB)
            reason = "the model volume is full: this release needs 18.0 MiB of free space"
            await until(lambda: it.served().reason == reason)
        await settle(it)
        assert (it.served().state, it.answering(), len(logged(caplog, reason))) == ("waiting", 1, 1)
        assert it.requests == ([] if is_noticed_early else [0])
        other.unlink()
        await it.reaches(2, "active")

    serving_v1(it, scenario)


def test_an_installed_file_that_is_lost_is_downloaded_again(it):
    async def scenario():
        file = it.models / "production/1/model.onnx"
        file.unlink()
        await until(lambda: it.requests and file.exists())
        await it.reaches(1, "active")
        await until(lambda: it.answering() == 1)

    serving_v1(it, scenario)


def test_a_model_volume_that_cannot_be_written_is_reported_without_its_path(it):
    async def scenario():
        shutil.rmtree(it.models / ".staging")
        (it.models / ".staging").touch()
        it.release()
        assert (await it.reaches(2, "waiting")).reason == "the model volume is full or is not writable"
        assert (it.requests, it.answering()) == ([], 1)
        (it.models / ".staging").unlink()
        await it.reaches(2, "active")

    serving_v1(it, scenario)


def test_a_download_pauses_when_the_transfer_window_closes_and_resumes_at_the_next_byte(it):
    day = (datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=3)).strftime("%a")

    async def scenario():
        it.allow(SLOW)
        it.release(size_bytes=8 * MIB)
        await until(it.partial_bytes)
        it.allow(f'{SLOW}[hours]\ntransfer = ["{day} 01:00-02:00"]')
        assert (await it.reaches(2, "waiting")).reason.startswith("outside hours.transfer of this site's policy")
        received = it.partial_bytes()
        await settle(it)
        assert it.partial_bytes() == received
        it.allow()
        await it.reaches(2, "active")
        assert it.requests == [0, received]

    serving_v1(it, scenario)


def test_a_large_release_leaves_half_of_the_daily_budget_to_runs(it):
    async def scenario():
        it.allow("[limits]\nmib_per_day = 4")
        it.release(size_bytes=6 * MIB)
        served = await it.reaches(2, "waiting")
        assert served.reason == "the rest of today's limits.mib_per_day is reserved for runs"
        it.status.centre.limits.check_new_work()
        assert 2 * MIB - downloads.PIECE_BYTES <= it.status.centre.limits.usage.bytes_left() <= 2 * MIB
        report = it.report()
        assert (report.bytes_per_day, report.gpu_s_per_day) == (4 * MIB, None)
        assert report.budgets_reset_s == pytest.approx(round(report.budgets_reset_s / 900) * 900, abs=30)  # a midnight
        it.allow("[limits]\nmib_per_day = 20")
        await it.reaches(2, "active")

    serving_v1(it, scenario)


def test_a_download_is_throttled_and_gives_way_to_a_runs_transfer(it, monkeypatch):
    monkeypatch.setattr(limits, "BUSY_FOR_S", 3600)
    monkeypatch.setattr(downloads, "LONGEST_YIELD_S", 3600)

    async def scenario():
        bucket, taken = it.status.centre.limits.down, []
        acquire = bucket.acquire
        monkeypatch.setattr(bucket, "acquire", lambda size: (taken.append(size), acquire(size))[1])
        it.status.centre.limits.count(up=1)
        _, file = it.release(size_bytes=4 * MIB)
        await it.reaches(2, "downloading")
        await settle(it)  # other calls pass the stalled stream
        assert it.partial_bytes() <= downloads.PIECE_BYTES
        monkeypatch.setattr(limits, "BUSY_FOR_S", 0)
        await it.reaches(2, "active")
        assert (it.requests, sum(taken)) == ([0], file.stat().st_size)

    serving_v1(it, scenario)


@pytest.mark.extended
def test_a_download_resumes_after_the_gateway_restarts(it):
    async def scenario():
        it.allow(SLOW)
        it.release(size_bytes=32 * MIB)
        await until(it.partial_bytes)
        await asyncio.to_thread(it.gateway.stop)
        await until(lambda: it.status.centre.channel.connection is None)
        assert it.answering() == 1
        it.allow()
        await asyncio.to_thread(it.gateway.start)
        await it.reaches(2, "active")
        assert len(it.requests) == 2
        assert it.requests[1] > 0

    serving_v1(it, scenario)


def test_a_partial_file_that_was_damaged_while_the_link_was_down_is_downloaded_again(it):
    async def interrupt():
        it.allow(SLOW)
        it.release(size_bytes=8 * MIB)
        await until(it.partial_bytes)

    async def resume():
        async with it.link():
            await it.reaches(2, "active")

    serving_v1(it, interrupt)
    (part,) = it.models.glob(".staging/*/*.part")
    part.write_bytes(bytes(1000))
    it.allow()
    asyncio.run(resume())
    assert it.requests == [0, 1000, 0]


@pytest.mark.extended
@pytest.mark.parametrize("step", KILL_POINTS)
def test_a_release_completes_after_the_link_is_killed(it, step):
    async def resume():
        async with it.link():
            await it.reaches(2, "active")

    serving_v1(it, lambda: asyncio.sleep(0))
    _, file = it.release(size_bytes=2 * MIB)
    options = ["--home", str(it.home.path), "--port", str(ports.free_port())]
    argv = [sys.executable, "-m", "tests.support.link.killed_link", step, *options]
    killed = subprocess.run(argv, capture_output=True, timeout=120, check=False)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    assert it.answering() == 1
    asyncio.run(resume())
    assert it.answering() == 2
    assert (it.models / "production/2/model.onnx").read_bytes() == file.read_bytes()
    again = {"during the download": [2 * downloads.PIECE_BYTES], "before the rollout state is stored": [0]}
    assert it.requests == [0, *again.get(step, [])]


def test_the_link_rolls_back_from_its_start_without_ever_reaching_the_centre(it):
    async def release():
        it.release(broken="nonfinite")
        await it.reaches(2, "active")

    async def offline():
        async with it.link() as status:
            for _ in range(200):
                it.answering()
            await until(lambda: status.report().serving[0].state == "rolled_back" and it.answering() == 1)

    serving_v1(it, release)
    it.gateway.stop()
    asyncio.run(offline())


def test_only_a_site_with_the_assignment_can_download_a_release(it):
    def fetch(digest):
        with channel(it.gateway.address, it.home.authorities, it.home.transport_key, it.home.chain) as opened:
            stub = link_pb2_grpc.LinkStub(opened)
            stub.Hello(link_pb2.HelloRequest(version="0.5.0", protocol=3))  # an outdated site gets its releases too
            pieces = list(stub.GetFile(link_pb2.FileAsk(digest=digest)))
        return pieces[0].state.status, b"".join(piece.data for piece in pieces)

    signed, file = it.release()
    digest, sites = signing.parse(signed).digest, it.fleet.registry
    assert fetch(digest) == (403, b"")  # the site has not opted in
    it.fleet.report(SITE, 1, "active")
    assert fetch(digest) == (200, file.read_bytes())
    assert fetch(signing.parse(it.fleet.signed(b"uploaded, but not released")).digest) == (403, b"")
    assert fetch("../../server.toml") == (403, b"")
    sites.quarantine(SITE, "a test")
    assert fetch(digest) == (403, b"")
    sites.revoke(SITE, "a test")
    with pytest.raises(grpc.RpcError) as refusal:
        fetch(digest)
    assert refusal.value.code() is grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.extended
def test_a_quarantine_stops_a_download_and_lifting_it_resumes(it):
    async def scenario():
        it.allow(SLOW)
        it.release(size_bytes=32 * MIB)
        await until(it.partial_bytes)
        it.fleet.registry.quarantine(SITE, "a test")
        it.gateway.changed()
        await settle(it)
        it.allow()
        await settle(it)
        assert it.answering() == 1
        assert 0 < it.partial_bytes() < 32 * MIB
        it.fleet.registry.release(SITE)
        await it.reaches(2, "active")
        assert it.requests[-1] > 0

    serving_v1(it, scenario)


def test_a_centre_that_refuses_to_list_releases_is_asked_once_and_keeps_its_connection(tmp_path):
    class RefusingCentre(FleetCentre):
        calls_for_releases = 0

        async def Releases(self, request, context):
            self.calls_for_releases += 1
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "invalid request")

    async def scenario():
        async with world(tmp_path, centre=RefusingCentre(), start=False) as made:
            made.home.policy.write_text('[serving]\nmodels = ["production"]\n')
            async with link(made):
                await until(lambda: made.centre.calls_for_releases)
                for count in range(len(made.centre.reports), len(made.centre.reports) + 5):
                    made.status.change()
                    await until(lambda count=count: len(made.centre.reports) > count)
                assert (made.centre.calls_for_releases, len(made.centre.hellos)) == (1, 1)
                assert made.status.as_dict()["state"] == "connected"

    asyncio.run(scenario())
