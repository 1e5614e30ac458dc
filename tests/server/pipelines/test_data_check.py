"""A pipeline's data check on in-process sites: readiness, rounded row counts, and the decision to train."""

import itertools
import json
import time

import pytest

from fl.errors import ConfigError
from fl.protocol.port import Failure, Reply
from fl.runfile import RunConfig
from server.pipelines import data_check
from simulations.engine.secure import secure_federation
from tests.support.policies import compare_cohorts, opened
from tests.support.rounds.hospitals import TASK, answer, table, write_tables
from tests.support.rounds.working import WorkingSites, serve

RUN = {"secagg": False, "task": TASK | {"missing": "mean"}, "round": {"rejoin_s": 0, "wait_s": 0.2, "attempts": 1}}


class Federation:
    """Four sites with 107, 203, 309 and 55 rows."""

    def __init__(self, root):
        self.root, self._numbers = root, itertools.count()
        _, self.directories = write_tables(root, 107, 203, 309, 55)
        (root / "keys").mkdir()
        self.credentials, self.secure = secure_federation(root / "keys", list(self.directories))

    def resize(self, site, rows):
        table(rows, site).to_csv(self.directories[f"site-{site}"] / "patients.csv", index=False)

    def set_policy(self, site, text):
        (self.secure[f"site-{site}"].directory / "policy.toml").write_text(opened(text))

    def check(self, min_new_data, previous=None, *, secure=False, at="1234"):
        config = RunConfig.from_dict(RUN | ({"secagg": {}} if secure else {}))
        previous = json.loads(json.dumps(previous.counts)) if previous else None
        query = RunConfig.from_dict(data_check.plan(config, min_new_data, previous).to_dict())

        self.sites = WorkingSites(
            query, {name: path for name, path in self.directories.items() if name[-1] in at}, self.secure
        )
        journal = self.root / f"run-{next(self._numbers)}"
        serve(journal, query, self.sites, self.credentials if secure else None)
        return data_check.judge(config, min_new_data, previous, answer(journal))


@pytest.fixture
def federation(tmp_path):
    return Federation(tmp_path)


@pytest.mark.parametrize("secure", [False, True])
def test_a_pipeline_trains_first_and_then_only_when_the_data_has_grown(federation, secure):
    first = federation.check(0.05, secure=secure)
    assert (first.action, first.reason) == ("train", "650 rows at 4 sites, and no earlier count")
    assert first.counts["per_site"] == ({} if secure else {"site-1": 100, "site-2": 200, "site-3": 300, "site-4": 50})
    federation.resize(1, 139)
    second = federation.check(0.05, first, secure=secure)
    assert (second.action, second.new_rows) == ("skip", 30)
    assert second.reason == "650 to 680 rows at 4 sites since the last training; min_new_data is 5 %"
    federation.resize(1, 140)
    assert federation.check(0.05, first, secure=secure).action == "train"


def test_no_exact_count_leaves_a_site(federation):
    federation.resize(1, 100)
    federation.check(10)
    before = federation.sites.seen
    federation.resize(1, 109)
    federation.check(10)
    assert len(before) == 8
    for one, other in zip(before, federation.sites.seen, strict=True):
        sent = [(reply.num_examples, reply.report, repr(reply.arrays), reply.fingerprint) for reply in (one, other)]
        assert sent[0] == sent[1]


def test_a_site_that_was_offline_or_has_left_is_not_growth_or_loss(federation):
    first = federation.check(10, at="123")
    assert federation.check(10, first, at="124").action == "skip"
    federation.resize(2, 213)
    assert federation.check(10, first, at="124").reason.startswith("300 to 310 rows at 2 sites")


def test_a_masked_count_keeps_its_cohort_when_a_site_joins(federation):
    first = federation.check(10, secure=True, at="123")
    assert federation.check(10, first, secure=True).reason.startswith("600 to 600 rows at 3 sites")


def test_a_masked_count_that_would_reveal_a_missing_site_is_refused_and_the_pipeline_trains(federation):
    compare_cohorts(federation.secure.values())
    first = federation.check(10, secure=True)
    second = federation.check(10, first, secure=True, at="123")
    assert (second.action, second.counts["rows"]) == ("train", None)
    assert "with one site more or less" in second.reason
    assert federation.check(10, second, secure=True).counts == first.counts


@pytest.mark.parametrize(
    ("policy", "words"),
    [
        ("[data]\nsecagg_only = true", "data.secagg_only"),
        ("[data]\nmin_rows = 60", "data.min_rows"),
        ("[data]\nquestions_per_day = 0", "daily query limit"),
    ],
)
def test_the_owners_policy_applies_to_the_count(federation, policy, words):
    federation.set_policy(4, policy)
    decision = federation.check(10)
    assert decision.counts["rows"] == 600
    assert words in decision.reason.partition("; site-4: ")[2]


def test_the_check_and_its_count_are_one_query_of_the_daily_limit(federation):
    federation.set_policy(4, "[data]\nquestions_per_day = 1")
    first = federation.check(10)
    assert first.counts["rows"] == 650
    federation.resize(4, 80)
    assert "daily query limit" in federation.check(10, first).reason


def test_the_check_fails_if_fewer_sites_are_ready_than_a_round_needs(federation):
    for site in (1, 2, 3):
        assert federation.check(None).action == "train"
        (federation.directories[f"site-{site}"] / "patients.csv").write_text("a,b\n1,2\n")
    decision = federation.check(None)
    assert decision.action == "fail"
    assert decision.reason.startswith("1 of 4 sites ready, 2 needed; site-1: there is no column")


def test_sites_that_are_offline_or_outside_their_training_window_do_not_fail_the_check(federation):
    named = [*federation.directories, *(f"offline-{number}" for number in range(5))]
    config = RunConfig.from_dict(RUN | {"round": RUN["round"] | {"sites": named, "quorum": 1.0, "wait_s": 7200}})
    query = data_check.plan(config, 10, None)

    class Sites(WorkingSites):
        def replies(self, timeout_s):
            closed = Failure(code="refused", reason="outside its hours", until_s=time.time() + 3600)
            for reply in super().replies(timeout_s):
                yield Reply(site=reply.site, request=reply.request, failure=closed) if reply.site == "site-4" else reply

    serve(federation.root / "run", query, Sites(query, federation.directories))
    decision = data_check.judge(config, 10, None, answer(federation.root / "run"))
    assert (decision.action, decision.counts["rows"]) == ("train", 600)


@pytest.mark.parametrize(
    ("min_new_data", "before", "now", "dataset", "action"),
    [
        (0.1, 700, 770, None, "train"),
        (0.1, 700, 760, None, "skip"),
        (70, 700, 770, None, "train"),
        (71, 700, 770, None, "skip"),
        (0.1, 0, 0, None, "skip"),
        (0.1, 700, 100, None, "skip"),
        (0.1, 700, 700, "other", "train"),
    ],
)
def test_the_threshold_is_inclusive_and_applies_to_one_dataset(min_new_data, before, now, dataset, action):
    def judge(rows, previous, **tables):
        count = {"rows": rows, "sites": ["a", "b"], "per_site": {}, "without": {}}
        found = {"ready": {"a": {}, "b": {}}, "without": {}, "row_count": count}
        return data_check.judge(RunConfig.from_dict(RUN | tables), min_new_data, previous, found)

    assert judge(now, judge(before, None).counts, run={"dataset": dataset} if dataset else {}).action == action


def test_differential_privacy_allows_the_check_but_no_count():
    config = RunConfig.from_dict({"task": {"name": "digits"}, "privacy": {"epsilon": 1.0, "mode": "local"}})
    assert data_check.plan(config, None, None).measure.counts == "none"
    with pytest.raises(ConfigError, match="min_new_data needs row counts without noise"):
        data_check.plan(config, 0.05, None)
