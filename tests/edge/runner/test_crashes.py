"""A crash of a task, its zygote or the runner produces an error reply with the cause, and the next task runs."""

import os
import signal

import pytest

from fl.causes import Cause
from fl.flower.wire.messages import reason_of
from tests.support.probe_apps import app_of
from tests.support.runner import sites
from tests.support.waiting import wait_until

FINE = """
@app.train()
def train(message, context):
    return reply(message, fine=True)
"""
SOON_S = 50


def failing(how):
    return app_of(f"import os, signal, sys, time, ctypes\n@app.train()\ndef train(message, context):\n    {how}\n")


def error_of(message):
    assert message.has_error(), message.content
    return message.error


@pytest.mark.parametrize(
    ("how", "code", "said"),
    [
        ("raise ValueError('a wrong number')", 2, "ValueError: see the site's log"),
        ("return 'no message'", 2, "the app returned a str, not a Message"),
        ("return Message(RecordDict(), 1, 'train')", 8, "invalid reply: it does not answer the message"),
        ("sys.exit('enough')", 8, "the app exited: SystemExit: see the site's log"),
        ("os._exit(0)", 8, "the app's process exited with status 0 before it answered"),
        ("os._exit(3)", 8, "the app's process exited with status 3 before it answered"),
        ("os.kill(os.getpid(), signal.SIGKILL)", 8, "the app's process was killed by SIGKILL"),
        ("os.kill(os.getpid(), signal.SIGTERM)", 8, "the app's process was killed by SIGTERM"),
        ("ctypes.string_at(0)", 8, "the app's process was killed by SIGSEGV, in native code"),
        ("os.abort()", 8, "the app's process was killed by SIGABRT"),
    ],
)
def test_a_task_that_fails_is_an_error_reply_that_names_what_happened(site, how, code, said):
    site.deliver(failing(how))
    error = error_of(site.node.take(SOON_S))
    assert said in error.reason
    assert error.code == code
    assert site.ask(app_of(FINE)).content["answer"]["fine"]


@pytest.mark.parametrize(
    ("at_import", "said"),
    [
        ("raise ValueError('while it is imported')", "ValueError: see the site's log"),
        ("import no_such_module", "no_such_module is not installed"),
        ("from flwr.common import ClientApp", "flwr.common has no ClientApp: Flower"),
        ("import sys; sys.exit(4)", "sys.exit(4)"),
        ("import ctypes; ctypes.string_at(0)", "SIGSEGV"),
        ("del app", "Unable to load attribute app"),
        ("app = 1", "probe_app:app is a int, not a ClientApp"),
    ],
)
def test_an_app_that_fails_to_be_imported_is_an_error_reply(site, at_import, said):
    site.deliver(app_of(at_import))
    assert said in error_of(site.node.take(SOON_S)).reason
    assert site.ask(app_of(FINE)).content["answer"]["fine"]


def test_the_traceback_of_a_crash_is_in_the_sites_log(site):
    site.deliver(failing("ctypes.string_at(0)  # here"))
    error_of(site.node.take(SOON_S))
    assert "Segmentation fault" in site.log.read_text()


@pytest.fixture(scope="module")
def narrow(tmp_path_factory):
    """A site with narrow limits. Its tests start it cold, because a fork's preloaded modules count as memory."""
    with sites(tmp_path_factory.mktemp("narrow")) as make:
        yield make(memory_mib=300, time_s=6)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("how", "said"),
    [
        (
            "kept = []\n    while True: kept.append(bytearray(2**24)); time.sleep(0.02)",
            "MiB of memory, and the site allows",
        ),
        ("bytearray(2**36)", "MemoryError"),
        ("time.sleep(60)", "the app ran longer than the 6 s that the site allows"),
    ],
)
@pytest.mark.cold
def test_a_task_over_a_limit_is_killed_and_the_limit_is_named(narrow, how, said):
    narrow.deliver(failing(how))
    assert said in error_of(narrow.node.take(SOON_S)).reason
    assert narrow.ask(app_of(FINE)).content["answer"]["fine"]


def test_a_task_over_its_processor_time_is_killed(make_site):
    site = make_site(cpu_s=2)  # on a busy machine, a short limit of wall time would be reached first
    assert "used the 2 s of processor time" in error_of(site.ask(failing("while True: pass"))).reason
    assert site.ask(app_of(FINE)).content["answer"]["fine"]


@pytest.mark.cold
@pytest.mark.extended
def test_an_endless_import_is_killed_too(narrow, tmp_path):
    mark = tmp_path / "runs"
    narrow.unconfine().deliver(
        app_of(f"import os, time\nopen({str(mark)!r}, 'w').write(str(os.getpid()))\ntime.sleep(60)")
    )
    assert "longer than the 6 s" in error_of(narrow.node.take(SOON_S)).reason
    wait_until(lambda: not os.path.exists(f"/proc/{mark.read_text()}"))
    assert narrow.ask(app_of(FINE)).content["answer"]["fine"]


def sleeper(directory):
    """Return a long-running app, and the marker file that it writes when it starts."""
    mark = directory / "runs"
    mark.unlink(missing_ok=True)
    how = f"open({str(mark)!r}, 'w').write(str(os.getpid())); time.sleep(100)"
    return failing(how), mark


@pytest.mark.parametrize("who", ["runner", "base"])
def test_a_restarted_runner_sends_an_error_reply_for_the_interrupted_task(make_site, tmp_path, who):
    site = make_site().unconfine()
    fab, mark = sleeper(tmp_path)
    site.deliver(fab)
    wait_until(lambda: mark.exists() and mark.read_text())
    os.kill(site.children()[0] if who == "runner" else site.process.pid, signal.SIGKILL)
    site.restart()
    error = error_of(site.node.take(SOON_S))
    assert error.code == 8
    assert "runner was restarted while it was handling this message" in error.reason
    assert reason_of(error).cause is Cause.RESTARTED
    wait_until(lambda: not os.path.exists(f"/proc/{mark.read_text()}"), otherwise="the app outlives its runner")
    assert site.ask(app_of(FINE)).content["answer"]["fine"]


def test_a_killed_zygote_of_an_app_is_replaced(unconfined_site, tmp_path):
    site = unconfined_site
    fab, mark = sleeper(tmp_path)
    site.deliver(fab)
    wait_until(lambda: mark.exists() and mark.read_text())
    os.kill(site.zygote(), signal.SIGKILL)
    assert "were killed at the site" in error_of(site.node.take(SOON_S)).reason
    assert site.ask(app_of(FINE)).content["answer"]["fine"]
    os.kill(site.zygote(), signal.SIGKILL)
    assert site.ask(app_of(FINE)).content["answer"]["fine"]
