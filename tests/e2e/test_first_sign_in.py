"""``fl up`` leads a new user to a signed-in dashboard."""

import contextlib
import os
import pty
import re
import signal
import subprocess
import threading

import pytest

from tests.support.up import FL, READY_S, Up, fl
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.federation, pytest.mark.extended, pytest.mark.browser]


@contextlib.contextmanager
def up_in_terminal(home):
    """Yield what ``fl up`` has printed in a terminal when it is ready."""
    terminal, child_end = pty.openpty()
    argv = [FL, "up", "--home", str(home), "--num-sites", "1"]
    process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=child_end)
    os.close(child_end)
    chunks = []
    reader = threading.Thread(target=_read, args=(terminal, chunks))
    reader.start()
    try:
        wait_until(lambda: b"ready at" in b"".join(chunks) or process.poll() is not None, READY_S)
        yield b"".join(chunks).decode(errors="replace")
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(60)
        reader.join()
        os.close(terminal)


def _read(terminal, chunks):
    with contextlib.suppress(OSError):  # the other end was closed
        while chunk := os.read(terminal, 4096):
            chunks.append(chunk)


def text_at(chromium, link):
    with chromium.new_context(ignore_https_errors=True) as context:  # as the user accepts the warning
        page = context.new_page()
        page.goto(link)
        return page.locator("body").inner_text()


def test_the_link_in_the_terminal_works_once_and_is_in_no_file(tmp_path, chromium):
    home = tmp_path / "federation"
    with up_in_terminal(home) as output:
        link, code = re.search(r"open the dashboard: (\S+code=([\w-]+))", output).groups()
        assert "accept the browser's warning" in output
        assert "local-admin, admin" in text_at(chromium, link)
        refusal = text_at(chromium, link)
        assert ("this link was used already" in refusal, "fl server dashboard" in refusal) == (True, True)
    assert [path for path in home.rglob("*") if path.is_file() and code.encode() in path.read_bytes()] == []


def test_a_log_gets_no_link_but_the_command_that_prints_one(tmp_path, chromium):
    up = Up(tmp_path / "federation", "--num-sites", "1")
    try:
        log = up.log.read_text()
        assert "code=" not in log
        assert f"run: fl server dashboard --home {up.home / 'server'}\n" in log
        link = fl("server", "dashboard", home=up.home / "server").stdout.strip()
        assert "local-admin, admin" in text_at(chromium, link)
    finally:
        up.end()
    stopped = fl("server", "dashboard", home=up.home / "server")
    assert (stopped.returncode, stopped.stdout) == (4, "")
