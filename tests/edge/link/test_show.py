"""The owner's view: fl site status, fl site policy check and the probe endpoints."""

import asyncio
import importlib.metadata
import json
import time

import httpx
import pytest

from edge.link import show
from edge.spool import datagrams
from edge.status import isolation, probe
from fl import cli
from fl.errors import RefusedError
from fl.link import report
from fl.protocol.handshake import REVISION
from fl.system.network import ports
from tests.support.link.world import SuperNode, make_home, read, until, world


def test_probes_are_answered(tmp_path):
    async def scenario():
        port = ports.free_port()
        async with world(tmp_path, health=f"127.0.0.1:{port}") as it, httpx.AsyncClient() as probe_of:
            url = f"http://127.0.0.1:{port}"
            assert (await probe_of.get(f"{url}/livez")).status_code == 200
            assert (await probe_of.get(f"{url}/readyz")).status_code == 200
            assert (await probe_of.get(f"{url}/status")).json()["site"] == "site-1"
            assert (await probe_of.get(f"{url}/v1/fleet/pull-messages")).status_code == 404
            it.centre.denied = "revoked"
            it.status.change()
            await until(lambda: it.status.centre.channel.refused)
            answer = await probe_of.get(f"{url}/readyz")
            assert answer.status_code == 503
            assert "revoked" in answer.json()["waits_for"]
            assert (await probe_of.get(f"{url}/livez")).status_code == 200

    asyncio.run(scenario())


def test_a_site_reports_to_a_centre_with_a_lower_revision_and_makes_no_call_for_work(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            channel, step = it.status.centre.channel, "upgrade the centre first"
            await until(lambda: channel.connection)
            it.centre.revision = 0
            await channel.reconnect()
            await until(lambda: step in "".join(it.centre.reports))
            assert step in it.status.as_dict()["waits_for"]
            with pytest.raises(RefusedError, match=step):
                await it.status.centre.call("send-node-heartbeat", b"")
            it.centre.revision = REVISION
            await channel.reconnect()
            assert it.status.as_dict()["state"] == "connected"

    asyncio.run(scenario())


def test_only_the_bearer_of_the_token_starts_the_conformance_test(tmp_path):
    async def scenario():
        address = f"127.0.0.1:{ports.free_port()}"
        async with world(tmp_path, health=address, time_s=1e-6) as it, httpx.AsyncClient(timeout=120) as client:

            def post(authorization):
                return client.post(f"http://{address}/conformance", headers={"Authorization": authorization})

            await until(lambda: it.status.centre.channel.connection)
            assert (await post("Bearer")).status_code == 401
            it.home.conformance_token.write_text("right")
            assert (await post("Bearer wrong")).status_code == 401
            return (await post("Bearer right")).json()

    result = asyncio.run(scenario())
    assert not result["ok"]
    assert "ran longer" in result["checks"][0]["detail"]


def test_an_unenforced_network_policy_is_in_the_report_for_the_centre(tmp_path):
    async def scenario():
        async with world(tmp_path, pods="pods.toml") as it:
            for is_isolated in (False, True):
                isolation.record(it.home, is_isolated=is_isolated)
                assert report.from_json(it.status.report().to_json()).lacks_task_isolation is not is_isolated

    asyncio.run(scenario())


def test_the_status_shows_a_connected_site(tmp_path, capsys):
    async def scenario():
        async with world(tmp_path) as it:
            await SuperNode(it).activate()
            await until(lambda: it.home.status.exists() and read(it.home.status)["state"] == "connected")
            await until(lambda: read(it.home.status)["waits_for"] == "")
            it.home.policy.write_text("[limits]\nmib_per_day = 100\ngpu_minutes_per_day = 5")
            return await asyncio.to_thread(cli.run, ["site", "status", "--home", str(it.home.path)])

    assert asyncio.run(scenario()) == 0
    output = capsys.readouterr().out
    for words in ("site-1", "connected to 127.0.0.1:", "waits for", "nothing", "7.0 days left", "GPU"):
        assert words in output


def test_a_site_whose_link_has_stopped_is_not_shown_as_connected(tmp_path, capsys):
    home, _, _ = make_home(tmp_path / "site", ["127.0.0.1:9"])
    assert cli.run(["site", "status", "--home", str(home.path), "--json"]) == 4
    assert json.loads(capsys.readouterr().out)["state"] == "stopped"
    home.status.write_text(
        json.dumps({"version": 1, "site": "site-1", "state": "connected", "pid": 2**22 + 1, "at_s": 0})
    )
    assert cli.run(["site", "status", "--home", str(home.path)]) == 4
    assert "fl site run: the link has stopped" in capsys.readouterr().out


def test_the_status_rows_of_a_refused_site():
    output = {
        "site": "clinic",
        "state": "refused",
        "waits_for": "the centre to accept this site: revoked",
        "message": "call the operator",
        "clock": "the site's clock is 10 min ahead of the centre's",
        "last_contact_s": 1000.0,
        "certificate_ends_s": 900.0,
        "run_id": 7,
        "outbox": {"replies": 1, "bytes": 2048, "sent": 3, "given_up": ["the run is over"]},
        "today": {"up_bytes": 1 << 20, "down_bytes": 0, "gpu_s": 1},
        "bytes_left": 1 << 30,
        "gpu_left_s": 65.0,
        "refused": [{"reason": "outside hours.work", "count": 2, "last_s": 0, "run_id": 7}],
        "gpus": [{"name": "NVIDIA L4", "memory_used_mib": 5, "memory_mib": 23034, "busy_percent": 12}],
        "gpu_problem": "",
    }
    assert show.rows(output, 1060.0) == [
        ("site", "clinic"),
        ("state", "refused"),
        ("waits for", "the centre to accept this site: revoked"),
        ("centre's message", "call the operator"),
        ("clock", "the site's clock is 10 min ahead of the centre's"),
        ("last contact", "1 min 00 s ago"),
        ("certificate", "expired 2 min 40 s ago"),
        ("current run", "7"),
        ("outbox", "1 reply, 2.0 KiB; 3 sent"),
        ("abandoned", "the run is over"),
        ("today", "1.0 MiB up, 0 B down"),
        ("left today", "1.0 GiB"),
        ("GPU time left today", "1 min 05 s"),
        ("refused", "2 × outside hours.work"),
        ("GPU", "NVIDIA L4, 5 of 23034 MiB used, 12 % busy"),
    ]


def test_a_policy_is_validated_and_summarised(tmp_path, capsys):
    path = tmp_path / "policy.toml"
    path.write_text(
        f'[apps]\nallow = ["{"ab" * 32}"]\n[hours]\nwork = ["Sat 01:00–05:00 Europe/Berlin"]\n'
        "[limits]\nupload_mbit_per_s = 10\nmib_per_day = 4096\n[secagg]\nrequired = true\nmin_sites = 5\n"
    )
    arguments = ["site", "policy", "check", str(path), "--home", str(tmp_path), "--at", "2026-01-05T12:00:00"]
    assert cli.run(arguments) == 0
    output = " ".join(capsys.readouterr().out.split())
    for words in (
        "1 allowed",
        "ab" * 32,
        "closed now; opens Sat 2026-01-10 01:00 Europe/Berlin",
        "at any hour",
        "at most 10 Mbit/s",
        "download no limit",
        "4096 MiB, 4.0 GiB left",
        "required = true, min_sites = 5",
    ):
        assert words in output


def test_a_policy_check_says_whether_an_app_may_run(tmp_path, capsys):
    path = tmp_path / "policy.toml"
    path.write_text(f'[apps]\nallow = ["{"ab" * 32}"]\n[hours]\nwork = ["Sat 01:00-05:00"]\n')
    check = ["site", "policy", "check", str(path), "--home", str(tmp_path), "--app-digest"]
    assert cli.run([*check, "ab" * 32, "--at", "2026-01-03T02:00:00"]) == 0
    assert cli.run([*check, "cd" * 32, "--at", "2026-01-03T02:00:00"]) == 2
    assert "is not in apps.allow" in capsys.readouterr().err
    assert cli.run([*check, "ab" * 32, "--at", "2026-01-03T12:00:00"]) == 2
    assert "outside hours.work" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["[limit]\n", "nonsense", '[hours]\nwork = ["now"]'])
def test_an_invalid_policy_exits_with_status_2(tmp_path, text, capsys):
    (tmp_path / "policy.toml").write_text(text)
    assert cli.run(["site", "policy", "check", "--home", str(tmp_path)]) == 2
    assert capsys.readouterr().err.startswith("fl: error: ")


def test_the_owner_signs_a_policy(tmp_path, capsys):
    key = tmp_path / "owner.key"
    assert cli.run(["site", "key", str(key)]) == 0
    (tmp_path / "policy.toml").write_text("[limits]\nmib_per_day = 1\n")
    (tmp_path / "keys").mkdir()
    public = capsys.readouterr().out.split()[-1]
    (tmp_path / "keys" / "policy.pub").write_text(public)
    check = ["site", "policy", "check", "--home", str(tmp_path)]
    assert cli.run(check) == 2
    assert cli.run(["site", "policy", "sign", str(tmp_path / "policy.toml"), "--key", str(key)]) == 0
    assert cli.run(check) == 0


def test_the_probe_reports_the_machine_and_why_it_found_no_gpu(tmp_path, monkeypatch):
    found = probe.facts(tmp_path)
    assert found["cores"] >= 1
    assert found["memory_mib"] > 100
    assert found["disk_free_mib"] > 0
    assert found["flower"] == importlib.metadata.version("flwr")
    program = tmp_path / "nvidia-smi"
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    program.write_text("#!/bin/sh\necho '0, NVIDIA L4, 23034, 5, [N/A], 570.86'\n")
    program.chmod(0o755)
    gpus, problem = probe.nvidia_gpus()
    assert problem == ""
    assert gpus == [
        {
            "index": 0,
            "name": "NVIDIA L4",
            "memory_mib": 23034,
            "memory_used_mib": 5,
            "busy_percent": None,
            "driver": "570.86",
        }
    ]
    program.write_text("#!/bin/sh\necho 'Failed to initialize NVML: Driver/library version mismatch'\nexit 18\n")
    assert probe.nvidia_gpus() == ([], "Failed to initialize NVML: Driver/library version mismatch")


def test_a_stale_status_is_shown_as_stopped(tmp_path):
    home, _, _ = make_home(tmp_path / "site", ["127.0.0.1:9"])
    now = time.time()
    home.status.write_text(json.dumps({"version": 1, "site": "site-1", "state": "connected", "pid": 1, "at_s": now}))
    assert show.status_now(home, now + 10)["state"] == "connected"
    assert show.status_now(home, now + 1000)["state"] == "stopped"


def test_a_lost_pod_and_the_end_of_a_refusal_reach_the_centre_and_the_owner(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            datagrams.send(it.home.link_socket, {"refused": "at night only", "run": 7, "until_s": 2e9})
            datagrams.send(it.home.link_socket, {"pod_lost": "the node evicted it"})
            await until(lambda: it.centre.reports and report.from_json(it.centre.reports[-1]).crashes)
            await until(lambda: show.status_now(it.home).get("crashes"))
            return report.from_json(it.centre.reports[-1]), dict(show.rows(show.status_now(it.home), time.time()))

    sent, rows = asyncio.run(scenario())
    assert [(crash.process, crash.reason) for crash in sent.crashes] == [("task pod", "was lost: the node evicted it")]
    assert sent.refused[0].until_s == pytest.approx(2e9, abs=60)
    assert 0 < sent.disk_bytes[0] <= sent.disk_bytes[1]
    assert rows["crashed"].endswith("ago, the task pod was lost: the node evicted it")


def test_a_hang_is_still_reported_after_a_later_crash(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            datagrams.send(it.home.link_socket, {"pod_lost": "it is silent", "is_hang": True})
            datagrams.send(it.home.link_socket, {"pod_lost": "the node evicted it"})
            await until(lambda: it.centre.reports and "evicted" in it.centre.reports[-1])
            return report.from_json(it.centre.reports[-1])

    sent = asyncio.run(scenario())
    assert [(crash.process, crash.is_hang) for crash in sent.crashes] == [("task pod", True), ("task pod", False)]
