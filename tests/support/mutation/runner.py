"""Runs tests against mutants in a copy of the repository, each time in a fork of this process.

A baseline run records which tests execute each mutant's code, and only those run against it. A failure or a timeout
counts as a catch only if the same tests, in the same order, then pass promptly without the mutant.
"""

import importlib.util
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from tests.support.mutation.mutants import Mutant, mutated, probed

MARKERS = "not (federation or cluster or browser or ssh or gpu)"
BASELINE_TIMEOUT_S = 900.0
MIN_TIMEOUT_S = 30.0
SLOWDOWN = 5
"""A test hangs if it takes this many times longer with the mutant than without."""

PROBE = """
import contextlib, os
seen = set()
def hit(names):
    line = names + "|" + os.environ.get("PYTEST_CURRENT_TEST", "") + "\\n"
    if line not in seen:
        seen.add(line)
        with contextlib.suppress(OSError), open(__file__ + ".hits", "a") as hits:
            hits.write(line)
"""


class BaselineError(Exception):
    """The tests fail without a mutant."""


@dataclass(frozen=True)
class Result:
    status: int | None
    """pytest's exit status, or ``None`` after a timeout."""
    collection_s: float
    tests_s: dict[str, float]
    """The duration of each test that started, in order."""


@dataclass(eq=False)
class Plugin:
    """Selects and orders the tests, and reports the start of each to the parent process."""

    parent: Connection
    order: list[str] | None

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_collection_finish(self, session: pytest.Session) -> Iterator[None]:
        if self.order is not None:
            items = {item.nodeid: item for item in session.items}
            session.items[:] = [items[test] for test in self.order if test in items]
        yield

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self.parent.send(nodeid)


def file_of(test: str) -> str:
    return test.partition("::")[0]


def pytest_in(tree: Path, arguments: list[str], plugin: Plugin) -> None:
    """Run pytest in a forked child, so that it and its subprocesses import from ``tree``."""
    os.setsid()
    os.chdir(tree)
    with open("pytest.log", "w") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    packages = set(os.listdir())
    for name in [name for name in sys.modules if name.partition(".")[0] in packages]:
        del sys.modules[name]
    sys.path[0] = os.environ["PYTHONPATH"] = str(tree)
    sys.dont_write_bytecode = False
    # --cold, because a fork server may have imported the unmutated code.
    options = ["-xq", "--cold", "--tb=short", "--assert=plain", "--timeout=0", "--disable-warnings", "-m", MARKERS]
    options += ["-k", "not postgresql"]  # these variants repeat the tests on SQLite
    status = pytest.main([*options, f"--basetemp={tree.parent / 'tmp'}", *arguments], [plugin])
    sys.stdout.flush()
    plugin.parent.send(int(status))
    os._exit(0)


def run_tests(tree: Path, arguments: list[str], order: list[str] | None, timeout_s: float) -> Result:
    """Run pytest until the first failure, or until the collection or one test exceeds the timeout."""
    reader, writer = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=pytest_in, args=(tree, arguments, Plugin(writer, order)))
    child.start()
    assert child.pid
    writer.close()
    steps_s = {}
    message: str | int | None = "collection"
    try:
        while isinstance(message, str):
            step, start_s = message, time.monotonic()
            try:
                message = reader.recv() if reader.poll(timeout_s) else None
            except EOFError:
                message = pytest.ExitCode.INTERNAL_ERROR
            steps_s[step] = time.monotonic() - start_s
    finally:
        if not isinstance(message, int):
            child.terminate()  # lets fixtures stop their servers
            child.join(10)
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.join()
        reader.close()
    return Result(message, steps_s.pop("collection"), steps_s)


def require_pass(tree: Path, result: Result) -> None:
    if result.status != 0:
        raise BaselineError((tree / "pytest.log").read_text())


@contextmanager
def replaced(sources: dict[Path, str]) -> Iterator[None]:
    def write(texts: dict[Path, str]) -> None:
        for path, text in texts.items():
            path.write_text(text)
            # Python would reuse the bytecode of a file of the same size that was written in the same second.
            Path(importlib.util.cache_from_source(str(path))).unlink(missing_ok=True)

    originals = {path: path.read_text() for path in sources}
    write(sources)
    try:
        yield
    finally:
        write(originals)


def baseline(tree: Path, arguments: list[str], mutants: list[Mutant]) -> dict[str, dict[str, float]]:
    """Run the unmutated tests. For each mutant's name, return the tests that may catch it, with their durations."""
    (tree / "_probe.py").write_text(PROBE)
    (tree / "_probe.py.hits").write_text("")
    sources = {
        tree / path: probed((tree / path).read_text(), [mutant for mutant in mutants if mutant.path == path])
        for path in {mutant.path for mutant in mutants}
    }
    with replaced(sources):
        result = run_tests(tree, arguments, None, BASELINE_TIMEOUT_S)
    require_pass(tree, result)
    hits = [line.split("|", 1) for line in (tree / "_probe.py.hits").read_text().splitlines()]
    candidates = {}
    for mutant in mutants:
        phases = {phase for names, phase in hits if mutant.name in names}
        # Code that runs on import can affect any test, and a fixture can affect any test of its file.
        is_global = not mutant.is_in_function or "" in phases
        files = {file_of(phase) for phase in phases if not phase.endswith(" (call)")}
        candidates[mutant.name] = {
            test: duration_s
            for test, duration_s in result.tests_s.items()
            if is_global or file_of(test) in files or f"{test} (call)" in phases
        }
    return candidates


def caught_by(tree: Path, mutant: Mutant, tests_s: dict[str, float]) -> str | None:
    """The test that catches a mutant, or ``None`` if it survives."""
    if not tests_s:
        return None
    path = tree / mutant.path
    files_s: dict[str, float] = {}
    for test, duration_s in tests_s.items():
        files_s[file_of(test)] = files_s.get(file_of(test), 0) + duration_s
    files = sorted(files_s, key=lambda file: (path.stem not in Path(file).stem, files_s[file]))
    order = sorted(tests_s, key=lambda test: files.index(file_of(test)))
    timeout_s = max(MIN_TIMEOUT_S, SLOWDOWN * max(tests_s.values()))
    while True:
        with replaced({path: mutated(path.read_text(), mutant)}):
            result = run_tests(tree, files, order, timeout_s)
        if result.status == 0:
            return None
        started = list(result.tests_s)
        control = run_tests(tree, files, started or order[:1], BASELINE_TIMEOUT_S)
        require_pass(tree, control)
        step, usual_s = (started[-1], control.tests_s[started[-1]]) if started else ("collection", control.collection_s)
        if result.status is not None:
            return step
        if SLOWDOWN * usual_s <= timeout_s:
            return f"a timeout in {step}"
        timeout_s = 2 * SLOWDOWN * usual_s
