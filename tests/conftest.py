"""Shared by all tests."""

import gc
import os
import signal

import pytest
from hypothesis import settings

# A loaded machine is slow, not wrong; a failing example prints how to run it again.
settings.register_profile("fedfleet", deadline=None, max_examples=40, derandomize=True, print_blob=True)
settings.load_profile("fedfleet")

# Begun in the background of a script, this process ignores Ctrl-C, and so would every process that a test starts.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

MEMORY, ROOM_BYTES = "/dev/shm", 8 * 1024**3


def is_roomy(path):
    """Whether a file system is there, has room, and runs programs."""
    try:
        found = os.statvfs(path)
    except OSError:
        return False
    return found.f_bavail * found.f_frsize >= ROOM_BYTES and not found.f_flag & os.ST_NOEXEC


# Stores and journals wait for the disk at each step; what a test writes need not outlast a power cut.
if is_roomy(MEMORY):
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", MEMORY)

PROCESS = os.getpid()


def end_what_was_started(number, frame):
    """What Ctrl-C does, so that hosts and servers end with the tests; a fork of this process just ends."""
    if os.getpid() == PROCESS:
        raise KeyboardInterrupt
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)


signal.signal(signal.SIGTERM, end_what_was_started)


LONG_S = 1000
PARTS = 4


def pytest_collection_modifyitems(config, items):
    """Tests that may take this long come first, so that at the end no worker is alone with one.

    With a number in ``FEDFLEET_VARIANTS`` a part of the tests marked ``variant`` runs, another one for the next number.
    """
    items.sort(key=lambda item: not any(mark.args[0] > LONG_S for mark in item.iter_markers("timeout")))
    if number := os.environ.get("FEDFLEET_VARIANTS"):
        variants = [item for item in items if item.get_closest_marker("variant")]
        later = {item for place, item in enumerate(variants) if (place - int(number)) % PARTS}
        config.hook.pytest_deselected(items=list(later))
        items[:] = [item for item in items if item not in later]


def pytest_collection_finish():
    """What was imported stays: the collector need not walk half a million objects again and again."""
    gc.freeze()


@pytest.fixture(scope="module")
def chromium():
    """A running Chromium, driven by Playwright."""
    from tests.support import browser

    if not browser.CHROMIUM:
        pytest.skip(browser.MISSING)
    with browser.launched() as running:
        yield running


@pytest.fixture(scope="module")
def postgres():
    """A running PostgreSQL, which a test may stop and has to start again."""
    from tests.support.postgres import PostgresServer, programs

    if programs() is None:
        pytest.skip("no PostgreSQL is installed: apt-get install postgresql")
    server = PostgresServer()
    yield server
    server.end()
