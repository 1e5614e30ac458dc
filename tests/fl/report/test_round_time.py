"""A round's time is divided along its critical path. The clock is simulated, so the true times are known."""

import dataclasses
import json
import math

import pytest

from fl.journal import events
from fl.journal.critical_path import CriticalPath, RoundPath, parts_of
from fl.report import advice, export, formatting
from fl.report.facts.gather import gather
from fl.report.overheads import overheads
from fl.report.render.page import render
from tests.support.journals import after, cut, journal, killed_in_round_two
from tests.support.random_journals import KINDS, RandomRun
from tests.support.rounds.simulator import SimulatedSite, SiteSimulator, federation

TIMES = {"starting": 4.0, "loading": 10.0, "batches": 1.0, "training": 8.0}


class Reporting(SiteSimulator):
    """``site-1`` needs 25 s for each request, and sends the given report. The others are fast."""

    def __init__(self, report, **others):
        super().__init__(federation(site_1=SimulatedSite(delay_s=25.0), **others))
        self.report = report

    def _reply(self, name, site, request, arrays):
        report = self.report if name == "site-1" else {"times": {"training": 0.5}}
        return dataclasses.replace(super()._reply(name, site, request, arrays), report=report)


def test_the_slowest_sites_times_divide_the_round_in_every_format(tmp_path):
    sites = Reporting({"times": TIMES, "process": "needs_keep_loaded"}, site_2=SimulatedSite(silent=True))
    tables = {"evaluation": {"sites_every": 1}, "round": {"deadline_s": 26.0, "quorum": 2}}
    facts = gather(journal(tmp_path / "run", sites, **tables))
    expected = {**TIMES, "transfer": 2.0, "evaluation": 25.0, "waiting": 2.0}
    document = json.loads(export.as_json(facts))
    assert [entry["parts_s"] for entry in document["rounds"]] == [expected] * 3
    mean = document["summary"]["round_time"]
    assert (mean["parts_s"], mean["rounds"], mean["total_s"]) == (expected, 2, 52.0)
    assert facts.rounds[2].ended_s - facts.rounds[1].ended_s == 52.0
    assert [overhead["setting"] for overhead in mean["overheads"]] == ["run.keep_loaded", "evaluation.sites_every"]
    assert "loading 10.0 s" in dict(facts.summary.rows(None))["mean round"]
    assert "Training is 15 % of a round" in [concern.what for concern in advice.concerns(facts)]
    assert "loading <b>10.0 s</b>" in render(facts)


@pytest.mark.parametrize(
    "report",
    [
        {"wall_s": 18.0},  # an earlier release, whose figure includes loading
        {"times": [1]},
        {"times": {"starting": 1.0}},
        {"times": {"training": 20.0, "loading": 20.0}},
        {"queued_s": 20.0},
        *({"times": {**TIMES, "loading": value}} for value in (math.nan, math.inf, -1.0, 10**400, "1", True, None)),
    ],
)
def test_without_plausible_times_nothing_is_divided_or_advised(tmp_path, report):
    mean = gather(journal(tmp_path / "run", Reporting(report), rounds=2)).summary.round_time
    assert (mean.parts_s, mean.overheads) == ({"undivided": 25.0}, ())
    assert mean.note


def test_there_is_no_advice_from_a_first_round_or_if_training_is_half(tmp_path):
    first = gather(journal(tmp_path / "a", Reporting({"times": TIMES}), rounds=1)).summary.round_time
    assert (first.is_warm_up, first.total_s, first.overheads) == (True, 25.0, ())
    assert not gather(journal(tmp_path / "b", Reporting({"times": {"training": 12.5}}))).summary.round_time.overheads


@pytest.mark.parametrize(("device", "threads", "is_named"), [("cpu", 1, True), ("cpu", 4, False), ("cuda", 1, False)])
def test_slow_training_on_one_cpu_thread_names_the_key(tmp_path, device, threads, is_named):
    sites = Reporting({"times": {"training": 24.0}, "device": device})
    summary = gather(journal(tmp_path / "run", sites, training={"cpu_threads": threads})).summary
    assert ("training.cpu_threads" in dict(summary.rows(None))["mean round"]) == is_named


def test_a_round_that_is_still_evaluating_is_not_in_the_mean(tmp_path):
    run = journal(tmp_path / "run", Reporting({"times": TIMES}), evaluation={"sites_every": 1})
    cut(run, after(run, lambda record: isinstance(record.event, events.EvaluationOpened) and record.event.round == 3))
    mean = gather(run).summary.round_time
    assert (mean.rounds, mean.total_s) == (1, 50.0)


def test_an_interrupted_round_is_undivided_and_excludes_the_downtime(tmp_path):
    facts = gather(killed_in_round_two(tmp_path / "run"))
    assert (facts.rounds[1].parts_s, facts.summary.round_time.is_warm_up) == ({"undivided": 3.0}, True)


def opened(attempt=1):
    fields = {"seed": 0, "online": 3, "wanted": 3, "quorum": 2, "deadline_s": 60.0, "model_digest": ""}
    return events.RoundOpened(round=1, attempt=attempt, cohort=("a", "b", "c"), **fields)


def update(size_bytes=80, **report):
    fields = {"digest": "", "num_examples": 1, "metrics": {}, "waited_s": 30.0}
    return events.UpdateLanded(round=1, attempt=1, site="a", report=report, size_bytes=size_bytes, **fields)


def parts(*timed, closed_s):
    path = CriticalPath()
    for clock_s, event in timed:
        path.apply(clock_s, event)
    path.apply(closed_s, events.RoundClosed(round=1, attempt=1, because="", survivors=(), missing=()))
    return parts_of(path.rounds[1].steps_s)


def test_a_secure_round_is_divided_by_the_centres_clock():
    def stage(name, sites="abc", **times):
        return events.StageClosed(round=1, attempt=2, stage=name, sites=tuple(sites), **times)

    found = parts(
        (0, opened()),
        (1, stage("advertise")),
        (5, events.RoundAbandoned(round=1, attempt=1, because="", landed=0, quorum=2)),
        (5, opened(2)),
        (6, stage("advertise")),
        (7, stage("share")),
        (67, stage("mask", "ab", waited_s=40.0, each_s={"a": 30.0, "b": 1.0})),  # 10 s in a queue, and c is lost
        (68, stage("agree", "ab")),
        (69, stage("unmask", "")),
        closed_s=71,
    )
    assert found == {"waiting": 5 + 10 + 20, "undivided": 30, "secure_stages": 4, "aggregation": 2}


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        ({"queued_s": 20.0, "times": {"training": 9}}, {"waiting": 20, "transfer": 1, "training": 9}),
        ({"queued_s": 22.0, "times": {"training": 9}}, {"waiting": 21, "training": 9}),
        ({"queued_s": 20.0}, {"waiting": 20, "undivided": 10}),
        ({"simulated_s": 30.0, "compute_s": 18.0, "wall_s": 0.1}, {"transfer": 12, "training": 18}),
    ],
)
def test_queues_and_simulated_devices(report, expected):
    assert parts((0, opened()), (30, update(**report)), closed_s=30) == expected


KEEPS = {"run": {"keep_loaded": True}}


@pytest.mark.parametrize(
    ("step", "reply", "config", "setting"),
    [
        ("loading", {"process": "needs_keep_loaded"}, {}, "run.keep_loaded"),
        ("loading", {"process": "ended"}, {}, ""),
        ("loading", {"process": "needs_keep_loaded"}, KEEPS, "training.epochs"),
        ("starting", {"process": "needs_idle_s"}, KEEPS, "idle_s"),
        ("loading", {"process": "kept"}, {}, "training.epochs"),
        ("batches", {}, {"task": {"name": "own:Task"}}, "num_workers"),
        ("batches", {}, {"task": {"name": "images"}}, ""),
        ("transfer", {"size_bytes": 10**8}, {}, "round.encoding"),
        ("transfer", {"size_bytes": 10**8}, {"round": {"encoding": "float16"}}, "training.epochs"),
        ("transfer", {}, {"training": {"max_batches": 5}}, "training.max_batches"),
        ("evaluation", {}, {"run": {"rounds": 9}}, "evaluation.sites_every"),
        ("evaluation", {}, {"run": {"rounds": 9}, "evaluation": {"sites_every": 9}}, "training.epochs"),
        ("evaluation", {}, {"run": {"rounds": 9}, "secagg": {}}, "training.epochs"),
        ("centre_evaluation", {}, {"run": {"rounds": 9}, "evaluation": {"centre_every": 1}}, "evaluation.centre_every"),
        ("queue", {}, {}, ""),
        ("stragglers", {}, {}, "round.linger_s"),
        ("stragglers", {}, {"round": {"linger_s": 0.0}}, ""),
        ("secure_stages", {}, {"privacy": {"protects": "record"}}, ""),
    ],
)
def test_advice_names_only_a_setting_that_applies_and_is_not_on(step, reply, config, setting):
    steps_s = {step: 30.0, "training": 5.0}
    path = RoundPath(steps_s, last_update=update(times={}, **reply))
    assert [overhead.setting for overhead in overheads(steps_s, [path], config)] == [setting]


def test_a_kept_custom_task_that_still_loads_is_pointed_to_its_reader():
    steps_s = {"loading": 30.0, "training": 5.0}
    path = RoundPath(steps_s, last_update=update(times={}, process="kept"))
    (overhead,) = overheads(steps_s, [path], KEEPS | {"task": {"name": "own:Task"}})
    assert overhead.setting == ""
    assert "a reader runs in each round" in overhead.fix


def test_an_evaluation_that_only_repeats_the_loading_is_not_blamed():
    steps_s = {"loading": 10.0, "training": 5.0, "evaluation": 11.0}
    path = RoundPath(steps_s, last_update=update(times={}))
    assert [overhead.cause for overhead in overheads(steps_s, [path], {"run": {"rounds": 9}})] == ["setup"]


@pytest.mark.parametrize("kind", KINDS)
def test_the_parts_of_any_run_add_up_to_its_time(kind):
    for seed in range(20):
        run = list(RandomRun(kind, seed).events(5))
        if any(isinstance(event, events.RoundsDiscarded) for event in run):
            continue
        path = CriticalPath()
        version = events.FORMAT if kind == "app" else events.RUN_FILE_FORMAT
        path.apply(0, events.RunCreated(format=version, run="", rounds=5, seed=0, config_digest="", fedfleet=""))
        for clock_s, event in enumerate(run):
            path.apply(clock_s, event)
        bounds = (events.RoundOpened, events.RoundCommitted, events.Evaluated)
        first, *_, last = (index for index, event in enumerate(run) if isinstance(event, bounds))
        downtime_s = sum(isinstance(event, events.RunStarted) for event in run[first:last])
        total_s = sum(sum(parts_of(entry.steps_s).values()) for entry in path.rounds.values())
        assert total_s == pytest.approx(last - first - downtime_s)


@pytest.mark.parametrize(
    ("config", "sites", "saved_s"),
    [
        ({"secagg": {}}, 3, 30),
        ({"secagg": {}}, 11, 25),
        ({"secagg": {"profile": "packed16"}}, 10, 40 * 2 / 3),
        ({"secagg": {}, "privacy": {}}, 3, None),
        ({"secagg": {}, "strategy": {"name": "scaffold"}}, 3, None),
    ],
)
def test_a_masked_run_whose_transfers_dominate_says_what_thin_transfers_would_save(config, sites, saved_s):
    path = CriticalPath()
    path.apply(0, dataclasses.replace(opened(), cohort=tuple(map(str, range(sites)))))
    path.apply(45, events.StageClosed(round=1, attempt=1, stage="mask", sites=(), transfer_s=40.0))
    fields = {"survivors": (), "dropped": (), "digest": "", "receipt_digest": "", "num_examples": 1, "metrics": {}}
    path.apply(45, events.SumLanded(round=1, attempt=1, clipped=0, size_bytes=10**8, waited_s=45.0, **fields))
    assert path.rounds[1].steps_s == {"transfer": 40, "undivided": 5}
    (found,) = overheads(path.rounds[1].steps_s, [path.rounds[1]], config)
    assert (found.setting == "secagg.profile") == bool(saved_s)
    assert not saved_s or found.fix.endswith(formatting.seconds(saved_s))
