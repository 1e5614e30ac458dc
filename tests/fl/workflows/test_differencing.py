"""Two runs whose sites differ by one: real workers, ledgers, admission and approvals, in simulated time."""

import dataclasses
import json
import shutil

import numpy as np
import pandas as pd
import pytest

from edge.owner import admission
from edge.owner.approvals import decisions, people_counts, store
from edge.runner.holds import cohort_holds
from fl import disclosure
from fl.aggregation.site_state import state_ref_for
from fl.aggregation.waiting import suspension
from fl.arrays import ArrayFile, vector_of
from fl.errors import RefusedError, TooFewSitesError
from fl.flower.strategy_factory import create_aggregator
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal, load_state
from fl.policy.loader import Policy
from fl.protocol.port import Failure, Reply
from fl.runfile import RunConfig
from fl.secagg.storage import load_ledger
from fl.worker.state_store import DirectoryStore
from fl.workflows import earlier_scaling
from fl.workflows.kinds import engine_for
from server.actions.seeds import with_drawn_seed
from server.scheduler import scaling_offers
from server.store.tables import Run
from simulations.engine.secure import secure_federation
from simulations.parity import prove
from tests.support import control_planes
from tests.support.approvals import a_home, a_request
from tests.support.policies import OPEN, closed, merged
from tests.support.policy_site import write_table
from tests.support.rounds.hospitals import answer
from tests.support.rounds.simulator import SimulatedTime
from tests.support.rounds.working import WorkingSites, serve

ROWS = {"a": 140, "b": 90, "c": 100, "d": 120, "e": 110}
TASK = {"name": "tabular", "target": "ill", "classes": ["no", "yes"], "columns": ["age", "crp"], "hidden": [8]}
SCALED = TASK | {"scale": {"age": [65, 10], "crp": [20, 5]}}
SEEDED = {"task": SCALED, "run": {"rounds": 1, "seed": 1}}
STATISTICS = {"task": TASK, "measure": {"question": "statistics"}}
GLM = {"task": {"name": "glm", "target": "ill", "classes": ["no", "yes"], "columns": ["age"]}}
POLICY = closed('analyses.allow = ["glm"]\napprovals.hold_small_changes = false')
DECISION_S = 30.0


class Federation:
    """Five sites, and a transport that does the runner's part. The owners decide one after the other."""

    def __init__(self, root):
        self.time = SimulatedTime()
        self.centre = control_planes.create(root)
        self.runs = root / "journals"
        self.data = {site: write_table(root / site / "data", rows, seed=rows) for site, rows in ROWS.items()}
        self.homes = {site: a_home(root / site / "home") for site in ROWS}
        (root / "keys").mkdir()
        self.credentials, self.secure = secure_federation(root / "keys", list(ROWS), has_public_rounding=True)
        self.set_policy(POLICY)
        self.journal = None
        self.number = 0

    def set_policy(self, text):
        for site, home in self.homes.items():
            home.policy.write_text(text)
            (self.secure[site].directory / "policy.toml").write_text(text)

    def run(self, tables, at, *, verdict=None, project="default", suspends=False):
        """Run a file at these sites, as the centre would. Without a verdict, no owner decides."""
        self.config = with_drawn_seed(RunConfig.from_dict({"secagg": {}} | tables))
        self.sites = WorkingSites(self.config, {site: self.data[site] for site in at}, self.secure)
        self.online, self.use_split, self.amend = self.sites.online, self.sites.use_split, self.sites.amend
        self.verdict, self.warnings, self.due = verdict, {}, []
        self.number += 1
        self.time.sleep(60.0)
        self.decides_s = self.time.now_s + DECISION_S
        self.journal = self.runs / f"run-{self.number}"
        Journal.create(self.journal, self.config.to_dict(), clock=self.time.clock).close()
        with self.centre.store.write() as session:
            config = json.dumps(self.config.to_dict())
            session.add(control_planes.a_run(self.journal.name, config=config, project=project))
        while True:
            with self.centre.store.read() as session:
                row = session.query(Run).filter_by(name=self.journal.name).one()
            scaling_offers.prepare(self.centre.store, self.runs, row)
            if suspends:
                suspension.permit(self.journal)
            with Journal(self.journal, clock=self.time.clock) as journal:
                self.state = journal.state
                strategy = create_aggregator(self.config.strategy)
                engine = engine_for(self.config.kind)
                state = engine(journal, self.config, self, strategy, credentials=self.credentials).run()
            if not state.suspended:
                return state
            self.time.sleep(600.0)

    def ask(self, sites, request, model, payloads=None):
        self._decide()
        arrays = {name: array.copy() for name, array in model.arrays().items()} if model else None
        for site in sites:
            try:
                self.due.append(self._answer(site, request, arrays, (payloads or {}).get(site, b"")))
            except RefusedError as err:
                failure = Failure.of("refused", disclosure.reason_for(err, err.message))
                self.due.append(Reply(site=site, request=request, failure=failure))

    def _answer(self, site, request, arrays, payload):
        home, worker = self.homes[site], self.sites.workers[site]
        policy = Policy.from_file(home.policy)
        received = a_request(request, self.config.task, tables=self.config.to_dict(), run=self.journal.name)
        admitted = admission.admit(home, home.site(), policy, received)
        cohort_holds.check_waiting(home, policy, received, admitted)
        worker = dataclasses.replace(worker, site=dataclasses.replace(worker.site, access=admitted.access))
        if state := state_ref_for(self.config, self.state, site, request):
            worker = dataclasses.replace(worker, store=DirectoryStore(home.path / "state", durable=False))
        reply = worker.answer(request, arrays, payload, state)
        if reply.release.exposure:
            cohort_holds.hold(home, received, admitted, reply.release.exposure)
        return reply

    def _decide(self):
        if self.time.now_s < self.decides_s:
            return
        for site, home in self.homes.items():
            for entry in store.pending(home):
                policy = Policy.from_file(home.policy)
                self.warnings[site] = [risk.sentence for risk in people_counts.count(home, policy, entry).risks]
                if self.verdict:
                    if self.verdict == "approve":
                        decisions.approve(home, policy, entry, "2999-01-01", accept_risk=True)
                    else:
                        decisions.reject(home, policy, entry, "no")
                    self.decides_s = self.time.now_s + DECISION_S
                    return
        if self.warnings and not self.verdict:
            self.time.sleep(86_400.0)

    def replies(self, timeout_s):
        replies, self.due = self.due, []
        self.time.sleep(0.0 if replies else timeout_s)
        return replies

    def update(self, state):
        """Return the sum of round 1's updates, each multiplied by its number of examples."""
        with ArrayFile(model_path(self.journal, 0)) as before, ArrayFile(model_path(self.journal, 1)) as after:
            return (after.vector_P - before.vector_P).astype(float) * state.round(1).sum.num_examples

    def queried_cohorts(self):
        """Return the cohorts of all masked statistics of the data, as the sites have recorded them."""
        ledgers = [load_ledger(site.ledger) for site in self.secure.values()]
        return {"".join(cohort) for ledger in ledgers for cohort in ledger.together.get("the site's data", ())}


@pytest.fixture
def federation(tmp_path):
    made = Federation(tmp_path)
    yield made
    made.centre.store.close()


def test_two_trainings_from_one_model_reveal_a_site_so_the_second_waits_for_every_owner(federation):
    without = federation.update(federation.run(SEEDED, "abc"))
    state = federation.run(SEEDED, "abcd", verdict="approve", suspends=True)
    assert state.round(1).closed.survivors == tuple("abcd")
    assert federation.warnings.keys() == set("abc")
    assert all(any("can reveal the update of d alone" in text for text in it) for it in federation.warnings.values())
    difference = federation.update(state) - without
    alone = own_update(federation, "d")  # the warning was true
    np.testing.assert_allclose(difference, alone, atol=1e-3 * np.abs(alone).max())


def own_update(federation, site):
    config = RunConfig.from_dict(SEEDED | {"secagg": False, "round": {"min_online": 1}})
    sites = WorkingSites(config, {site: federation.data[site]})
    serve(federation.runs / "alone", config, sites)
    (reply,) = [reply for reply in sites.seen if reply.request.phase == "train"]
    return vector_of(reply.arrays).astype(float) * reply.num_examples


def test_other_batches_do_not_pass_the_check_and_nothing_is_unmasked_without_a_decision(federation):
    federation.run(SEEDED | {"run": {"rounds": 3, "seed": 1}}, "abcd")
    start = str(model_path(federation.journal, 2))  # the last round has trained from it
    with pytest.raises(TooFewSitesError):
        federation.run({"task": SCALED, "run": {"rounds": 1, "initial_model": start}}, "abc")
    assert "without d" in " ".join(federation.warnings["a"])
    assert load_state(federation.journal).round(1).sum is None
    assert [sums.cohort for sums in load_ledger(federation.secure["a"].ledger).trainings] == [tuple("abcd")]


def test_an_approved_cohort_is_not_asked_again_but_the_return_to_the_old_one_is(federation):
    federation.run(STATISTICS, "abc")
    federation.run(STATISTICS, "abcd", verdict="approve")
    assert (answer(federation.journal)["rows"], set(federation.warnings)) == (450, set("abc"))
    assert federation.run(GLM, "abcd").status == "completed"
    assert not federation.warnings
    with pytest.raises(TooFewSitesError, match="the owner rejected study"):
        federation.run(GLM, "abc", verdict="reject")


@pytest.mark.parametrize("suspends", [False, True])
def test_an_analysis_waits_for_the_owners_and_then_covers_all_sites(federation, suspends):
    federation.run(GLM, "abcd")
    federation.run(GLM, "abcde", verdict="approve", suspends=suspends)
    assert (answer(federation.journal)["sites"], set(federation.warnings)) == (list("abcde"), set("abcd"))
    assert "the statistics of e alone" in " ".join(federation.warnings["a"])


def test_an_evaluation_waits_for_the_owners(federation):
    federation.run(SEEDED, "abcd")
    measure = {"question": "evaluation", "models": [str(model_path(federation.journal, 1))]}
    federation.run({"task": SCALED, "measure": measure}, "abc", verdict="approve")
    assert (answer(federation.journal)["sites"], set(federation.warnings)) == (list("abc"), set("abc"))


@pytest.mark.parametrize("strategy", ["fedavg", "scaffold"])
def test_a_model_that_the_next_round_has_evaluated_waits_for_the_owners_at_other_sites(federation, strategy):
    tables = {"task": SCALED, "run": {"rounds": 2}, "training": {"max_batches": 2}, "strategy": {"name": strategy}}
    assert federation.run(tables, "abcd").round(2).sum.evaluation_rows
    query = {"task": SCALED, "measure": {"question": "evaluation", "models": [str(model_path(federation.journal, 1))]}}
    federation.run(query, "abc", verdict="approve")
    assert (answer(federation.journal)["sites"], set(federation.warnings)) == (list("abc"), set("abc"))
    assert "can reveal the metrics of d alone" in " ".join(federation.warnings["a"])
    assert (federation.run(query, "abc").status, federation.warnings) == ("completed", {})


def test_balanced_class_weights_wait_for_the_owners(federation):
    tables = {"task": SCALED, "run": {"rounds": 1}, "training": {"class_weights": "balanced"}}
    federation.run(tables, "abc")
    state = federation.run(tables, "abcd", verdict="approve")
    assert state.classes.sites == 4
    assert "the class counts of d alone" in " ".join(federation.warnings["a"])


def test_a_site_without_approvals_refuses_and_an_open_one_answers(federation):
    federation.set_policy(closed("approvals.enabled = false"))
    federation.run(SEEDED, "abcd")
    with pytest.raises(TooFewSitesError, match="the difference would reveal d"):
        federation.run(SEEDED, "abc")
    federation.set_policy(OPEN)
    assert federation.run(SEEDED, "abc").status == "completed"


def test_a_default_run_asks_nobody_and_reveals_nobody_after_a_site_has_joined_and_while_one_is_offline(federation):
    tables = {"task": TASK, "run": {"rounds": 2}}
    first = federation.run(tables, "abcd")
    rows = pd.concat(pd.read_csv(federation.data[site] / "t.csv") for site in "abcd")
    assert first.measured.agreed["scale"]["age"] == pytest.approx([rows.age.mean(), rows.age.std()], rel=0.03)
    states = [first]
    for sites, exposed in (("abcde", "e"), ("abc", "d")):
        states.append(state := federation.run(tables | {"task": TASK | {"hidden": [len(sites)]}}, sites))
        assert (state.status, federation.warnings) == ("completed", {})
        assert [entry.closed.survivors for entry in state.rounds.values()] == [tuple(sites)] * 2
        assert state.measured.agreed == first.measured.agreed
        assert any("run run-1 (4 sites)" in text and f"would reveal {exposed};" in text for text in state.warnings)
        assert not (federation.journal / earlier_scaling.FILE).exists()
    states.append(federation.run(tables, "abcde"))
    assert not federation.warnings
    assert federation.queried_cohorts() == {"abcd"}
    assert len({state.initialised.digest for state in states}) == len(states)
    assert not any(any(state.classes.counts) for state in states if state.classes)

    write_table(federation.data["a"], 300)  # the same sites are asked again
    assert federation.run(tables, "abcd").measured.num_examples > first.measured.num_examples


def test_parity_uses_the_drawn_seed_and_the_reused_scaling_without_the_offline_sites_data(federation, tmp_path):
    tables = {"task": TASK, "run": {"rounds": 1}}
    federation.run(tables, "abcd")
    assert federation.run(tables, "abc").created.seed != 1
    for site in "abc":
        shutil.copytree(federation.data[site], tmp_path / "copies" / site)
    prove(federation.journal, tmp_path / "again", data=tmp_path / "copies").check()


@pytest.mark.parametrize(
    ("changes", "options"),
    [
        ({"task": TASK | {"columns": ["age"]}}, {}),
        ({"holdout": {"fraction": 0.5}}, {}),
        ({"data": {"scale": "all"}}, {}),
        ({}, {"project": "other"}),
    ],
    ids=["columns", "split", "written", "project"],
)
def test_other_scaling_is_not_reused_and_the_owners_are_asked(federation, changes, options):
    federation.set_policy(merged(POLICY, 'data.holdouts = "any"'))
    tables = {"task": TASK, "run": {"rounds": 1}}
    federation.run(tables, "abc")
    state = federation.run(tables | changes, "abcd", verdict="approve", **options)
    assert (state.measured.survivors, set(federation.warnings)) == (tuple("abcd"), set("abc"))
