"""Shared by all tests."""

import gc
import os
import signal

import pytest
from hypothesis import settings

pytest_plugins = [f"tests.support.suite.{name}" for name in ("processes", "tiers", "hangs", "cluster_groups")]
pytest_plugins.append("tests.support.record.plugin")

os.environ["ORT_DISABLE_TELEMETRY"] = "1"  # onnxruntime reads it on import; child processes inherit it
os.environ["MLFLOW_DISABLE_TELEMETRY"] = "true"
os.environ["FLWR_TELEMETRY_ENABLED"], os.environ["FLWR_DISABLE_UPDATE_CHECK"] = "0", "1"
# No file can exist at this path, so no test uses or replaces the developer's login. A test that logs in sets its own.
os.environ["FEDFLEET_LOGIN_FILE"] = os.path.join(os.devnull, "login.json")
# Idle compute threads would otherwise spin, on the cores that the other workers need.
os.environ["OMP_WAIT_POLICY"], os.environ["OPENBLAS_THREAD_TIMEOUT"] = "passive", "4"

# No deadlines, because a loaded machine is slow. A failing example prints how to reproduce it.
settings.register_profile("fedfleet", deadline=None, max_examples=40, derandomize=True, print_blob=True)
settings.register_profile("random", settings.get_profile("fedfleet"), max_examples=100, derandomize=False)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "fedfleet"))

# A background job of a script ignores SIGINT, and every process that a test starts would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

MEMORY, FREE_BYTES = "/dev/shm", 8 * 1024**3


def has_space(path):
    """Whether a file system exists, has free space, and allows execution."""
    try:
        found = os.statvfs(path)
    except OSError:
        return False
    return found.f_bavail * found.f_frsize >= FREE_BYTES and not found.f_flag & os.ST_NOEXEC


# Stores and journals call fsync at each step, but test files need not survive a power cut.
if has_space(MEMORY):
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", MEMORY)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Pause the garbage collector while modules are imported, and exclude their objects from later collections."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Every second xdist worker imports the test files in reverse order.

    Every worker collects all tests. In a fresh clone they would otherwise all compile the same modules at the same
    time; this way each finds half of the bytecode already cached.
    """
    report = yield
    if isinstance(collector, pytest.Directory) and int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:]) % 2:
        report.result.reverse()
    return report


@pytest.fixture(scope="session", autouse=True)
def one_git_status(pytestconfig):
    """Ask git about this checkout once, and not for each of thousands of journals. Other directories are not cached."""
    from fl.journal import environment

    git_state = environment.git_state
    root = pytestconfig.rootpath
    own_state = git_state(root)

    def cached_git_state(directory):
        return own_state if directory == root else git_state(directory)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(environment, "git_state", cached_git_state)
        yield


@pytest.fixture(autouse=True)
def counted_seeds(request):
    """A centre in this process counts its runs' seeds, as a forked one does."""
    from tests.support.suite import forks

    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("cold"):
            forks.count_seeds(patch.setattr)
        yield


@pytest.fixture(scope="module", autouse=True)
def small_heap():
    """Hide earlier modules' objects from the full collections that Flower's strategies and the model server force."""
    from fl.system.machine.memory import release_free_memory

    release_free_memory()  # the cost of a fork grows with the worker's memory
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
