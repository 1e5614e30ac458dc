"""The console's certificate, its workers, and its place among the site's processes."""

import asyncio
import contextlib
import os
import shutil
import signal
import ssl
import subprocess
import sys
from pathlib import Path

import httpx
import psutil
import pytest

from edge.console import users
from edge.console.worker import Workers
from fl.errors import FLError, ProcessError
from fl.link import certificates
from fl.system.machine import cgroup
from tests.support.approvals import a_home
from tests.support.owner_console import client, running, sign_in
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


def answers(url, verify=False):
    with contextlib.suppress(httpx.TransportError), client(url, verify) as http:
        return http.get("/sign-in").is_success
    return False


def test_a_renewed_certificate_takes_effect_and_a_broken_one_does_not(tmp_path, caplog):
    def renew(name):
        authority, certificate, key = certificates.for_loopback(name)
        (tmp_path / "tls.crt").write_bytes(certificate)
        (tmp_path / "tls.key").write_bytes(key)
        return ssl.create_default_context(cadata=authority.decode())

    home = a_home(tmp_path)
    old = renew("old")
    with running(home, tls_cert=Path("tls.crt"), tls_key=Path("tls.key")) as console:
        (tmp_path / "tls.key").write_text("broken")
        wait_until(lambda: "the console keeps its previous certificate" in caplog.text)
        with client(console.url, old) as http:
            assert sign_in(http, home).url.path == "/"
        new = renew("new")
        wait_until(lambda: answers(console.url, new))
        assert not answers(console.url, old)


def test_a_restored_state_directory_has_the_users_but_no_session(tmp_path):
    home = a_home(tmp_path / "site")
    token = users.add(home, "Kari")
    with running(home) as console, client(console.url) as http:
        http.post("/sign-in", data={"token": token})
        (cookie,) = http.cookies.values()
        restored = a_home(shutil.copytree(home.path, tmp_path / "restored"))
    with running(restored) as console, client(console.url) as http:
        assert console.state.sessions.resume(cookie) is None
        assert http.post("/sign-in", data={"token": token}).url.path == "/"


def test_a_slow_worker_delays_no_other_page_and_a_reload_shares_a_worker(tmp_path):
    slow_file = tmp_path / "pipe"
    os.mkfifo(slow_file)

    async def visit():
        workers = Workers()
        slow = asyncio.create_task(workers.call(Path.read_text, slow_file))
        first, second = await asyncio.gather(workers.call(os.getpid), workers.call(os.getpid))
        assert first == second
        assert not psutil.pid_exists(first)
        assert not slow.done()
        slow_file.write_text("done")
        assert await slow == "done"

    asyncio.run(visit())


def test_a_workers_output_and_errors_show_no_record(capfd):
    assert asyncio.run(Workers().call(os.write, 1, b"Ola Hansen")) == 10
    with pytest.raises(FLError, match="ValueError") as caught:
        asyncio.run(Workers().call(float, "Ola Hansen"))
    assert "Hansen" not in caught.value.message_with_hint + "".join(capfd.readouterr())


def test_a_worker_gives_way_before_a_task_would_be_killed_for_memory(tmp_path, monkeypatch):
    limit = cgroup.MemoryLimit(tmp_path, 1024 << 20)
    (tmp_path / "memory.stat").write_text(f"anon {920 << 20}\n")
    (tmp_path / "memory.swap.max").write_text("0")
    assert limit.free_bytes() > limit.margin_bytes
    monkeypatch.setattr(cgroup, "memory_limit", lambda: limit)
    with pytest.raises(ProcessError, match="too little free memory"):
        asyncio.run(Workers().call(signal.pause))


def test_a_site_does_not_import_the_console_nor_the_console_a_reader():
    program = (
        "import sys, edge.site; assert 'edge.console' not in sys.modules\n"
        "import edge.console.server; assert not {'pyarrow', 'torch', 'onnxruntime', 'server'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
