"""In a plain run, a site trains while others still evaluate. Time is simulated, and so the true times are known."""

import dataclasses

import numpy as np
import pytest
from sklearn.metrics import roc_auc_score

from fl.flower.strategy_factory import create_aggregator
from fl.journal import events
from fl.journal.critical_path import parts_of
from fl.journal.event_log import Journal, read
from fl.metrics import pooled, score_bins
from fl.protocol.operations import operation_of
from fl.protocol.port import Failure
from fl.report.facts.gather import gather
from fl.report.render.page import render
from fl.workflows.training import Engine
from tests.support.journals import cut
from tests.support.rounds.simulator import SimulatedSite, SiteSimulator, run_config

TIMES_S = {"site-1": (1.0, 30.0), "site-2": (20.0, 5.0), "site-3": (8.0, 5.0)}
"""Each site's evaluation and training."""


class Waiting(SiteSimulator):
    """Sites with the durations of ``TIMES_S``, the first half of whose evaluation is a download."""

    def __init__(self, times_s=TIMES_S):
        super().__init__({name: SimulatedSite(num_examples=10 * int(name[-1])) for name in times_s})
        self.times_s = times_s
        self.asked_at = {}

    def ask(self, sites, request, model, payloads=None):
        for name in sites:
            assert name not in [due[2] for due in self._due], "a site has one request at a time"
            self.sites[name].delay_s = self.times_s[name][request.phase == "train"]
            self.asked_at[name, request.phase, request.round] = self.time.now_s
        super().ask(sites, request, model, payloads)

    def _reply(self, name, site, request, arrays):
        evaluation_s, training_s = self.times_s[name]
        report = {"times": {"training": training_s}} if request.phase == "train" else {"transfer_s": evaluation_s / 2}
        return dataclasses.replace(super()._reply(name, site, request, arrays), report=report)


class Overlapping(Waiting):
    def keep_open(self, request):
        pass


def train(directory, sites, rounds=3, evaluation=(), **tables):
    config = run_config(rounds, evaluation={"sites_every": 1, **dict(evaluation)}, **tables)
    clock = sites.time.clock
    is_new = not directory.exists()
    with Journal.create(directory, config.to_dict(), clock=clock) if is_new else Journal(directory, clock=clock) as run:
        return Engine(run, config, sites, create_aggregator(config.strategy)).run()


def results(state):
    return [(entry.committed.model_digest, entry.evaluated) for entry in state.rounds.values() if entry.committed]


def head_start_s(sites, number):
    """Return how much earlier than the slowest evaluator the quickest was asked to train."""
    return sites.asked_at["site-2", "train", number] - sites.asked_at["site-1", "train", number]


def test_each_site_trains_when_it_has_evaluated_and_the_results_are_the_same(tmp_path):
    sites = Overlapping()
    state = train(tmp_path / "overlapping", sites)
    for name, (evaluation_s, _) in TIMES_S.items():
        assert sites.asked_at[name, "train", 2] - sites.asked_at[name, "evaluate", 1] == evaluation_s
    assert {site: landed.waited_s for site, landed in state.rounds[2].landed.items()} == {
        name: training_s for name, (_, training_s) in TIMES_S.items()
    }
    assert sites.asked_at["site-1", "evaluate", 3] - sites.asked_at["site-1", "evaluate", 2] == 31.0
    waiting = Waiting()
    assert results(state) == results(train(tmp_path / "waiting", waiting))
    assert waiting.asked_at["site-1", "evaluate", 3] - waiting.asked_at["site-1", "evaluate", 2] == 50.0
    assert not any(entry.late or entry.failed for entry in state.rounds.values())


def test_updates_that_arrive_during_the_evaluation_count_and_failures_are_recorded(tmp_path):
    sites = Overlapping({"site-1": (1.0, 2.0), "site-2": (20.0, 2.0), "site-3": (1.0, 2.0)})
    failure = Failure(code="task_failed", reason="broken")
    sites.sites["site-3"].fail = lambda request: failure if (request.phase, request.round) == ("train", 2) else None
    state = train(tmp_path / "run", sites, round={"quorum": 2})
    assert (state.rounds[2].closed.survivors, list(state.rounds[2].failed)) == (("site-1", "site-2"), ["site-3"])
    assert [request.round for request in sites.sites["site-3"].asked if request.phase == "train"] == [1, 2, 3]
    kinds = [record.event.kind for record in read(tmp_path / "run") if getattr(record.event, "round", 0) in (1, 2)]
    assert kinds.index("reply_failed") < kinds.index("evaluated")


def test_a_site_that_is_asked_late_has_the_whole_deadline(tmp_path):
    times_s = {"site-1": (1.0, 50.0), "site-2": (140.0, 50.0), "site-3": (1.0, 50.0)}
    state = train(tmp_path / "run", Overlapping(times_s), round={"quorum": 2})
    assert state.rounds[2].opened[0].deadline_s < 140.0 + 50.0 - 1.0
    assert [len(entry.closed.survivors) for entry in state.rounds.values() if entry.closed] == [3, 3, 3]


@pytest.mark.parametrize(
    "table",
    [
        {"deadline_s": 100.0},
        {"deadline_max_s": 1000.0},
        {"linger_s": 100.0},
        {"over_selection": 0.5},
        {"count_late": True},
        {"work": "equal_time"},
        {"open_for_s": 100.0},
    ],
    ids=lambda table: next(iter(table)),
)
def test_there_is_no_head_start_if_time_selects_the_updates(tmp_path, table):
    sites = Overlapping()
    train(tmp_path / "run", sites, rounds=2, round=table)
    assert head_start_s(sites, 2) == 0


def test_no_round_begins_while_the_evaluation_could_stop_the_run(tmp_path):
    def run(name, sites):
        for site in sites.sites.values():
            site.update = lambda site, request, model: {k: (request.round == 1) * v for k, v in model.items()}
        return train(tmp_path / name, sites, rounds=9, evaluation={"patience": 2})

    sites = Overlapping()
    state = run("overlapping", sites)
    assert state.stopped.round == 3
    assert ("site-1", "train", 4) not in sites.asked_at
    assert head_start_s(sites, 3) == 19.0
    assert results(state) == results(run("waiting", Waiting()))


def test_no_round_opens_early_while_a_site_of_the_last_one_is_offline(tmp_path):
    sites = Overlapping()

    def leave(request):
        sites.sites["site-3"].online = (request.phase, request.round) != ("evaluate", 1)

    sites.sites["site-1"].fail = leave
    train(tmp_path / "run", sites, rounds=2)
    assert head_start_s(sites, 2) == 0


def test_a_site_that_is_lost_during_the_evaluation_is_awaited_before_it_is_asked(tmp_path):
    class Interrupted(Overlapping):
        returns_s = 0.0

        def online(self):
            return [name for name in self.sites if name != "site-2" or self.time.now_s >= self.returns_s]

        def ask(self, sites, request, model, payloads=None):
            assert set(sites) <= set(self.online())
            super().ask(sites, request, model, payloads)

    def drop(request):
        if (request.phase, request.round) == ("evaluate", 1):
            sites.returns_s = sites.time.now_s + 40.0
            return Failure(code="site_lost", reason="went offline")
        return None

    sites = Interrupted()
    sites.sites["site-2"].fail = drop
    state = train(tmp_path / "run", sites, rounds=2)
    assert head_start_s(sites, 2) >= 59.0
    assert state.rounds[2].closed.survivors == ("site-1", "site-2", "site-3")
    assert state.rounds[2].landed["site-1"].waited_s == 30.0


@pytest.mark.parametrize("strategy", ["scaffold", "fedadam", "median", "flwr.serverapp.strategy:FedAvg"])
@pytest.mark.parametrize("journal", [{}, {"keep_models": 1, "keep_best": True}], ids=["default", "pruned"])
def test_every_kind_of_strategy_has_the_same_results(tmp_path, strategy, journal):
    tables = {"strategy": {"name": strategy}, "journal": journal}
    sites = Overlapping()
    assert results(train(tmp_path / "a", sites, **tables)) == results(train(tmp_path / "b", Waiting(), **tables))
    assert head_start_s(sites, 3) == (0 if ":" in strategy else 19.0)
    assert not list((tmp_path / "a").rglob("broadcast.*"))


def test_a_run_that_is_interrupted_after_any_event_of_the_overlap_has_the_same_results(tmp_path):
    times_s = {"site-1": (1.0, 2.0), "site-2": (20.0, 2.0), "site-3": (8.0, 2.0)}
    keeping = {"journal": {"keep_updates": True, "keep_models": 9}}
    expected = results(train(tmp_path / "whole", Overlapping(times_s), **keeping))
    kinds = [record.event.kind for record in read(tmp_path / "whole")]
    lines = range(kinds.index("evaluation_opened"), kinds.index("evaluated") + 3)
    assert {"round_opened", "update_landed"} <= set(kinds[lines.start : kinds.index("evaluated")])
    for line in lines:
        directory = tmp_path / str(line)
        train(directory, Overlapping(times_s), **keeping)
        cut(directory, line + 1)
        assert results(train(directory, Overlapping(times_s), **keeping)) == expected


@pytest.mark.parametrize(
    ("sites", "parts_s"),
    [
        (Waiting(), {"transfer": 10.0, "training": 30.0, "evaluation": 10.0}),
        (Overlapping(), {"transfer": 0.5, "training": 30.0, "evaluation": 0.5}),
        (
            Overlapping({"site-1": (1.0, 5.0), "site-2": (20.0, 5.0)}),
            {"transfer": 9.5, "training": 5, "evaluation": 10.5},
        ),
    ],
)
def test_the_download_of_the_model_counts_as_transfer(tmp_path, sites, parts_s):
    state = train(tmp_path / "run", sites, rounds=4)
    assert [parts_of(state._critical_path.rounds[number].steps_s) for number in (2, 3)] == [parts_s] * 2
    facts = gather(tmp_path / "run")
    assert [entry.state for entry in facts.rounds] == ["done"] * 4
    assert "transfer" in render(facts)


def test_a_download_that_overlaps_slow_sending_is_kept(tmp_path):
    class SendingSlowly(Waiting):
        def ask(self, sites, request, model, payloads=None):
            super().ask(sites, request, model, payloads)
            self.time.clock.sleep(15.0)

    state = train(tmp_path / "run", SendingSlowly(), rounds=1)
    landed = state.rounds[1].evaluation.landed
    times_s = {site: (event.waited_s, event.transfer_s) for site, event in landed.items()}
    assert times_s == {"site-1": (15.0, 0.5), "site-2": (20.0, 10.0), "site-3": (15.0, 4.0)}


@pytest.mark.parametrize("reported", [-1.0, 1e9, "1", None])
def test_an_impossible_download_time_is_ignored(tmp_path, reported):
    class Lying(Waiting):
        def _reply(self, *arguments):
            return dataclasses.replace(super()._reply(*arguments), report={"transfer_s": reported})

    train(tmp_path / "run", Lying(), rounds=1)
    landed = [record.event for record in read(tmp_path / "run") if isinstance(record.event, events.EvaluationLanded)]
    assert [event.transfer_s for event in landed] == [0.0] * 3
    assert "transfer_s" not in (tmp_path / "run" / "events.jsonl").read_text().partition("evaluation_opened")[2]


class WithFaintScores(Overlapping):
    LABELS = np.arange(300) % 2
    SCORES = 1e-5 * np.random.default_rng(0).normal(LABELS)

    def _reply(self, name, site, request, arrays):
        reply = super()._reply(name, site, request, arrays)
        if request.phase != "evaluate":
            return reply
        rows = slice(int(name[-1]) - 1, None, 3)
        logits = np.column_stack([np.zeros(100), self.SCORES[rows]])
        with score_bins.using(operation_of(request).score_edges):
            return dataclasses.replace(reply, sums=pooled.classification_sums(["auroc"], logits, self.LABELS[rows]))


def test_an_evaluation_that_needs_finer_bins_is_completed_after_the_head_start(tmp_path):
    sites = WithFaintScores()
    state = train(tmp_path / "run", sites, evaluation={"metrics": ["auroc"]})
    assert head_start_s(sites, 2) > 0
    found = [state.rounds[number].evaluated["sites"].metrics["auroc"] for number in (1, 2, 3)]
    assert found == pytest.approx([roc_auc_score(sites.LABELS, sites.SCORES)] * 3, abs=0.001)
