"""Cost of recording a Flower app, and speed of replaying it, for examples/flower_app on three local sites.

python -m benchmarks.flower_apps [--quick] [--json]

The app is deployed with ``fl up``, paused after 100 rounds and resumed. Both baselines come from that run's journal.
The cost of recording is the extra wall-clock time of the same ServerApp with the journal, the recording of its calls
and the hooks, over sites that reply at once. The files are in /var/tmp, which is on a disk where /tmp may be in memory.
"""

from __future__ import annotations

import importlib
import itertools
import logging
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.proto.node_pb2 import NodeInfo
from flwr.serverapp import Grid

from benchmarks.support.report import Row, main
from fl.flower.apps import process, seed
from fl.flower.apps.grid import AppGrid
from fl.flower.apps.recorder import Recorder
from fl.flower.apps.resume.replay import Replay
from fl.flower.wire import messages as wire
from fl.journal import events
from fl.journal.app_run import DEFAULT_REPLAY_LIMIT_BYTES, REPLAY, AppRun
from fl.journal.event_log import Journal, load_state, read
from fl.journal.state import Record
from fl.system.processes.supervision import Group
from server.client import Client

APP = Path(__file__).parents[1] / "examples" / "flower_app"
SITES = 3
ENDLESS = 10_000
"""The deployed run's number of rounds, so that it is still running when it is paused."""
TIMEOUT_S = 1800.0
RECORDING_TARGET, REPLAY_TARGET = 10.0, 5.0


def recording_and_replay(quick: bool) -> Iterator[Row]:
    """Compare recording with a deployed round, and replaying with the original duration."""
    with tempfile.TemporaryDirectory(dir="/var/tmp", prefix="fedfleet-bench-") as folder:
        paused = Path(folder) / "paused"
        restart_s = _deploy(Path(folder) / "home", paused, 5 if quick else 100)
        records = read(paused)
        committed_s = [record.clock_s for record in records if isinstance(record.event, events.RoundCommitted)]
        first_s = next(record.clock_s for record in records if isinstance(record.event, events.RoundOpened))
        rounds, original_s = len(committed_s), committed_s[-1] - first_s
        round_s = statistics.median(after - before for before, after in itertools.pairwise(committed_s))

        logging.getLogger("flwr").setLevel(logging.ERROR)
        sys.path.insert(0, str(APP))
        _serverapp(InstantSites(), _context(2))  # imports torch, and warms it up
        replay_s = _replay_s(paused, rounds)
        repeats = range(2 if quick else 7)
        extra_s = statistics.median(_recording_s(Path(folder) / f"recorded-{n}", rounds) for n in repeats) / rounds

    share, baseline = 100 * extra_s / round_s, f"{1000 * extra_s:.1f} ms of a deployed round's {1000 * round_s:.0f} ms"
    yield Row("recording, per round", share, "%", baseline, "", f"≤ {RECORDING_TARGET:g}", share <= RECORDING_TARGET)
    share, baseline = 100 * replay_s / original_s, f"{replay_s:.2f} s of the original {original_s:.1f} s"
    yield Row(f"replaying {rounds} rounds", share, "%", baseline, "", f"≤ {REPLAY_TARGET:g}", share <= REPLAY_TARGET)
    baseline = f"before round 1, without replay: {first_s:.1f} s"
    yield Row("deployed resume, with importing the app", restart_s, "s", baseline, "", "", True)


class InstantSites(AppGrid):
    """Sites that return the model unchanged, with the metrics of the example's ClientApp."""

    def __init__(self) -> None:
        wire.ensure_identity()
        self._ids, self._waiting = itertools.count(), dict[str, Message]()

    def set_run(self, run: Any) -> None:
        raise NotImplementedError

    @property
    def run(self) -> Any:
        raise NotImplementedError

    def get_nodes(self) -> Iterable[Any]:
        return [NodeInfo(node_id=number + 10, name=f"site-{number}") for number in range(SITES)]

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        pushed = {str(next(self._ids)): message for message in messages}
        for message_id, message in pushed.items():
            wire.set_id(message, message_id)
        self._waiting |= pushed
        return list(pushed)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        metrics = MetricRecord({"loss": 0.1, "num-examples": 500})
        asked = [self._waiting.pop(message_id) for message_id in message_ids]
        return [Message(RecordDict({"arrays": it.content["arrays"], "metrics": metrics}), reply_to=it) for it in asked]


class CaughtUpError(Exception):
    """The replay has ended; the argument is the round of the first new message."""


class NoSites(InstantSites):
    """Ends the app at its first message that the recording cannot answer."""

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        raise CaughtUpError(next(iter(messages)).content["config"]["server-round"])


def _deploy(home: Path, copy: Path, rounds: int) -> float:
    """Run the app, copy its journal during a pause, and return the seconds from its restart to its first message."""
    with Group() as group:
        argv = [sys.executable, "-m", "fl.cli", "up", "--num-sites", str(SITES), "--home", str(home)]
        group.start("up", argv, env=os.environ, log=home.with_suffix(".log"))
        _wait(group, lambda: "ready at" in home.with_suffix(".log").read_text())
        with Client.of_home(home / "server") as client:
            name = client.start_app(APP, {"rounds": ENDLESS})
            journal = home / "runs" / name

            def has_rounds() -> bool:
                if (state := load_state(journal)).ended:
                    raise RuntimeError(f"the run ended early: {state.ended.reason}")
                return state.committed_rounds >= rounds

            _wait(group, has_rounds)
            client.change_run(name, "pause")
            _wait(group, lambda: client.run_state(name).state == "paused")
            shutil.copytree(journal, copy)
            before = len(read(journal))
            client.change_run(name, "resume")
            _wait(group, lambda: bool(_updates(read(journal)[before:])))
            client.change_run(name, "stop")
            return _updates(read(journal)[before:])[0]


def _updates(records: Sequence[Record]) -> list[float]:
    """Return when the message of each update was sent, in seconds since its process opened the journal."""
    return [it.clock_s - it.event.waited_s for it in records if isinstance(it.event, events.UpdateLanded)]


def _replay_s(directory: Path, rounds: int) -> float:
    """Return the time from opening the journal until the app has caught up. Replay verifies every message."""
    began_s = time.perf_counter()
    try:
        _run_recorded(directory, NoSites(), ENDLESS)
    except CaughtUpError as err:
        if err.args[0] > rounds:
            return time.perf_counter() - began_s
    raise RuntimeError(f"the recording does not cover {rounds} rounds")


def _recording_s(directory: Path, rounds: int) -> float:
    """Return how much longer the rounds take with recording than without."""
    AppRun(app="fedfleet/digits-app").create_journal(directory).close()
    began_s = time.perf_counter()
    _serverapp(InstantSites(), _context(rounds))
    bare_s, began_s = time.perf_counter() - began_s, time.perf_counter()
    _run_recorded(directory, InstantSites(), rounds)
    recorded_s = time.perf_counter() - began_s
    assert load_state(directory).final_model
    assert any((directory / REPLAY).iterdir())
    return recorded_s - bare_s


def _run_recorded(directory: Path, sites: AppGrid, rounds: int) -> None:
    with Journal(directory) as journal:
        recorder = Recorder(Replay(sites, journal, limit_bytes=DEFAULT_REPLAY_LIMIT_BYTES), journal)
        recorder.finish(process.run_app(recorder, _context(rounds), seed.load_or_create(directory), _serverapp))


def _serverapp(grid: Grid, context: Context) -> Context:
    importlib.import_module("digits_app.server").app(grid, context)
    return context


def _context(rounds: int) -> Context:
    run_config: Any = {"rounds": rounds, "fraction": 0.5}
    return Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config=run_config)


def _wait(group: Group, is_done: Callable[[], bool]) -> None:
    group.wait(is_done, what="a step of the benchmark", timeout_s=TIMEOUT_S, say=print, tick_s=1.0)


if __name__ == "__main__":
    main(__doc__ or "", [recording_and_replay])
