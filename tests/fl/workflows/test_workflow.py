"""Workflows resume at their last sum, and keep no raw sum longer than needed."""

import dataclasses
import os
import signal
import stat
from typing import ClassVar

import numpy as np
import pandas as pd
import pytest

from fl.aggregation.aggregator import Aggregator
from fl.aggregation.exchange import Exchange
from fl.errors import RunError
from fl.journal import events
from fl.journal.event_log import Journal, load_state
from fl.journal.spool import SUMS
from fl.protocol.operations import RunQuery, computes, operation_of
from fl.queries import Query
from fl.queries.base import HEAD
from fl.workflows.workflow import Result, Runner, Step, Workflow
from tests.support.rounds.hospitals import TASK, answer, write_tables
from tests.support.rounds.killed import in_child
from tests.support.rounds.working import measuring, serve

pytestmark = pytest.mark.guarantee

STATISTICS = {"run": {"name": "ask"}, "task": TASK, "measure": {"question": "statistics"}}
STEPS = 3


@dataclasses.dataclass(frozen=True, kw_only=True)
class CountBelow(Query):
    bound: int

    kind: ClassVar[str] = "count below"
    size: ClassVar[int] = HEAD + 1
    subjects: ClassVar[tuple[str, ...]] = ("age",)

    def answer(self, task, site, training, model):
        survey = task.survey(site)
        return np.array([*self.head(survey.rows, survey.people), (survey.values["age"] < self.bound).sum()], np.int64)

    def read(self, sum_P):
        return {"below": int(sum_P[HEAD])}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Large(CountBelow):
    kind: ClassVar[str] = "large"

    def answer(self, task, site, training, model):
        numbers_P = super().answer(task, site, training, model)
        numbers_P[HEAD] = self.bound - (site.id == "site-1")
        return numbers_P


class MedianBin(Workflow):
    """Bisects the ages from 0 to 128 down to a bin of 16 years."""

    def start(self):
        return 0, 128, None

    def next(self, state):
        low, high, last = state
        return Result({"low": low}, last) if high - low == 128 >> STEPS else Step(CountBelow(bound=(low + high) // 2))

    def absorb(self, state, total):
        (low, high, _), (rows, _) = state, Query.examples(total.vector_P)
        middle = (low + high) // 2
        return (middle, high, total) if 2 * total.vector_P[HEAD] < rows else (low, middle, total)


class Federation:
    def __init__(self, folder, run_file=STATISTICS, *, secure=False):
        tables, directories = write_tables(folder, 41, 50, 60)
        self.joined, self.directory = pd.concat(tables), folder / "run"
        self.config, self.sites, self.credentials = measuring(folder, run_file, directories, secure=secure)
        Journal.create(self.directory, self.config.to_dict()).close()

    def with_aggregator(self, use):
        with Journal(self.directory) as journal:
            journal.append(events.RunStarted(pid=0, host="test"))
            exchange = Exchange(journal, self.sites, self.config.round, minimum=1)
            return use(Aggregator(exchange, self.config, self.credentials))

    def bisect(self):
        return self.with_aggregator(lambda it: Runner(it, "median").run(MedianBin(), self.sites.online(), {})).value

    def serve(self):
        return serve(self.directory, self.config, self.sites, self.credentials)

    def queries(self):
        """The queries that one site has computed in this process."""
        requests = [reply.request for reply in self.sites.seen if reply.site == "site-1" and computes(reply.request)]
        return [it.query for it in map(operation_of, requests) if isinstance(it, RunQuery)]


def kill_after_sum(step, run):
    def child():
        append = Journal.append

        def append_and_die(journal, event):
            append(journal, event)
            if isinstance(event, events.SumRecorded) and event.step == step:
                os.kill(os.getpid(), signal.SIGKILL)

        Journal.append = append_and_die
        run()

    process = in_child(child)
    process.join()
    assert process.exitcode == -signal.SIGKILL


@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("step", range(1, STEPS + 1))
def test_a_workflow_killed_after_any_sum_asks_only_for_the_remaining_ones(tmp_path, step, secure):
    federation = Federation(tmp_path, secure=secure)
    kill_after_sum(step, federation.bisect)
    assert federation.bisect() == {"low": federation.joined.age.median() // 16 * 16}
    assert len(federation.queries()) == STEPS - step


def test_a_sum_that_was_stored_as_a_list_is_not_asked_again(tmp_path, monkeypatch):
    federation = Federation(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("fl.workflows.workflow._packed", np.ndarray.tolist)
        kill_after_sum(2, federation.bisect)
    assert federation.bisect() == {"low": federation.joined.age.median() // 16 * 16}
    assert len(federation.queries()) == STEPS - 2


def test_a_damaged_sum_and_all_later_ones_are_asked_again(tmp_path):
    federation = Federation(tmp_path)
    expected, queries = federation.bisect(), federation.queries()
    federation.sites.seen.clear()
    (federation.directory / SUMS / "median-2.json").write_text("{}")
    assert federation.bisect() == expected
    assert federation.queries() == queries[1:]


def test_a_masked_sum_is_exact_beyond_the_precision_of_float32(tmp_path):
    federation, large = Federation(tmp_path, secure=True), 2**24 - 1
    total = federation.with_aggregator(lambda it: it.sum(Large(bound=large), federation.sites.online(), None, {}))
    assert total.vector_P[HEAD] == 3 * large - 1


@pytest.mark.parametrize(
    ("tables", "secure"),
    [
        ({}, False),
        ({}, True),
        ({"privacy": {"epsilon": 4.0, "mode": "local"}}, False),
        ({"privacy": {"epsilon": 4.0}}, True),
    ],
)
def test_statistics_resume_without_repeating_the_first_sum_and_leave_none_on_disk(tmp_path, tables, secure):
    federation = Federation(tmp_path, STATISTICS | tables, secure=secure)
    if tables and not secure:  # sites need a directory for their privacy ledger
        keyed = measuring(
            tmp_path, STATISTICS, {n: w.site.data_dir for n, w in federation.sites.workers.items()}, secure=True
        )
        federation.sites = keyed[1]
    kill_after_sum(1, federation.serve)
    (file,) = (federation.directory / SUMS).iterdir()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert federation.serve().status == "completed"
    assert {query["kind"] for query in federation.queries()} <= {"refinement"}
    assert answer(federation.directory)["sites"] == ["site-1", "site-2", "site-3"]
    assert tables or answer(federation.directory)["rows"] == len(federation.joined)
    assert not (federation.directory / SUMS).exists()


def test_a_failed_run_keeps_no_sum_so_that_corrected_data_is_measured(tmp_path):
    task = {"name": "tabular", "target": "urgent", "classes": ["no", "yes"], "columns": ["age"], "hidden": []}
    task["group"] = "patient"
    federation = Federation(
        tmp_path, {"run": {"name": "train", "rounds": 1}, "task": task, "data": {"classes": "found"}}
    )
    files = {path: path.read_text() for path in tmp_path.rglob("patients.csv")}
    for path in files:
        pd.read_csv(path).assign(urgent="no").to_csv(path, index=False)
    with pytest.raises(RunError, match=r"1 of task\.classes occurs"):
        federation.serve()
    assert load_state(federation.directory).sums
    assert not (federation.directory / SUMS).exists()
    for path, text in files.items():
        path.write_text(text)
    assert federation.serve().measured.agreed["classes"] == ["no", "yes"]
