"""Private rounds: the engine, real keys and ledgers, and sites that sum the gradients of real digits."""

import dataclasses

import numpy as np
import pytest

from fl.aggregation.private import option, terms_of
from fl.errors import BudgetError, ConfigError, TaskError
from fl.flower.strategy_factory import create_aggregator
from fl.journal.event_log import Journal
from fl.privacy.ledger import FILE, Charge, Ledger
from fl.protocol.operations import PRIVACY
from fl.protocol.port import Request
from fl.runfile import RunConfig
from fl.tasks.base import Site
from fl.tasks.builtin.digits import Digits
from fl.tasks.trainer.loop import initial_arrays
from fl.worker.worker import Worker
from fl.workflows.kinds import engine_for
from simulations import simulate
from simulations.engine.secure import secure_federation
from tests.support.policies import closed

pytestmark = pytest.mark.guarantee

DIGITS = {"name": "digits", "network": "linear"}


def config(rounds=3, *, mode="distributed", epsilon=4.0, **tables):
    return RunConfig.from_dict(
        {
            "task": DIGITS,
            "run": {"rounds": rounds},
            "training": {"learning_rate": 0.5, "device": "cpu"},
            "strategy": {"name": "fedavgm", "server_momentum": 0.9},
            **({"secagg": {}} if mode == "distributed" else {}),
            **tables,
            "privacy": {"clip": 0.5, **tables.get("privacy", {"epsilon": epsilon, "mode": mode})},
        }
    )


class Sites:
    """A transport to in-process sites with persistent state directories."""

    def __init__(self, directory, number=4):
        names = [f"site-{place}" for place in range(number)]
        self.credentials, secure = secure_federation(directory, names)
        self.workers = {
            name: Worker(Digits(network="linear"), config().training, Site(name, None, place, number), secure[name])
            for place, name in enumerate(names)
        }
        self.asked, self.before_each = [], lambda site, request: None

    def online(self):
        return sorted(self.workers)

    def ask(self, sites, request, model, payloads=None):
        arrays = {name: array.copy() for name, array in model.arrays().items()} if model else None
        self.asked = [(site, request, arrays, (payloads or {}).get(site, b"")) for site in sites]

    def replies(self, timeout_s):
        while self.asked:
            site, request, *rest = self.asked.pop(0)
            self.before_each(site, request)
            yield self.workers[site].answer(request, *rest)

    def ledger(self, site):
        return Ledger(self.workers[site].secure.directory / FILE)


def run(directory, sites, what):
    with Journal.create(directory, what.to_dict(), durable=False) as journal:
        engine = engine_for(what.kind)(
            journal, what, sites, create_aggregator(what.strategy, None), credentials=sites.credentials
        )
        try:
            return engine.run()
        except BudgetError as err:
            return err, engine.state


@pytest.mark.parametrize("mode", ["distributed", "local"])
def test_a_site_charges_each_answer_and_the_journal_records_the_spent_epsilon(tmp_path, mode):
    sites = Sites(tmp_path)
    state = run(tmp_path / "run", sites, config(2, mode=mode))
    assert state.status == "completed"
    spent = [state.rounds[number].committed.metrics["epsilon"] for number in (1, 2)]
    assert 0 < spent[0] < spent[1] < 4
    assert state.rounds[1].evaluated["sites"].metrics.keys() == {"clipped_loss", "accuracy"}
    for site in sites.workers:
        (spending,) = sites.ledger(site).read().runs.values()
        assert spending.answers == 2
        assert terms_of(config(2, mode=mode)).epsilon_after(spending.answers) == pytest.approx(spent[1], abs=1e-6)


def asked(mode="local", number=1, attempt=1, **changes):
    terms = dataclasses.replace(terms_of(config(mode=mode)), **changes)
    options = {PRIVACY: option(terms, "run")}
    return Request(phase="train", round=number, attempt=attempt, seed=number, options=options, cohort=4)


def test_a_repeated_unmasked_request_gets_the_same_bytes_and_is_charged_once(tmp_path):
    sites = Sites(tmp_path)
    worker, model = sites.workers["site-1"], initial_arrays(Digits(network="linear"), 1)

    def answer(request):
        reply = worker.answer(request, model)
        assert reply.failure is None
        return np.concatenate([array.ravel() for array in reply.arrays.values()])

    first, again, later = answer(asked()), answer(asked(attempt=2)), answer(asked(number=2))
    assert (first == again).all()
    assert (first != later).any()
    assert sites.ledger("site-1").read().runs["run"].answers == 2


def test_a_site_refuses_unmasked_distributed_noise_and_changed_terms(tmp_path):
    worker, model = Sites(tmp_path).workers["site-1"], initial_arrays(Digits(network="linear"), 1)
    assert "distributed noise requires secure aggregation" in worker.answer(asked("distributed"), model).failure.reason
    assert worker.answer(asked(), model).failure is None
    other = worker.answer(asked(number=2, epsilon=50.0), model)
    assert "settings of run run have changed" in other.failure.reason
    assert other.arrays is None


def test_an_error_caused_by_a_record_is_redacted(tmp_path):
    class Broken(Digits):
        def train_data(self, site):
            raise TaskError("row 17 is empty", public="row 17 is empty, too")

    sites = Sites(tmp_path)
    worker = dataclasses.replace(sites.workers["site-1"], task=Broken(network="linear"))
    failure = worker.answer(asked(), initial_arrays(Digits(network="linear"), 1)).failure
    assert "17" not in failure.reason
    assert not sites.ledger("site-1").read().runs


@pytest.mark.parametrize("mode", ["distributed", "local"])
def test_a_spent_budget_ends_the_run_with_its_last_model(tmp_path, mode):
    sites = Sites(tmp_path)
    for worker in sites.workers.values():
        (worker.secure.directory / "policy.toml").write_text(closed("[privacy]\nepsilon = 4.5"))

    def other_run(site, request):
        if request.round == 3 and not len(sites.ledger(site).read().runs) > 1:
            other = Charge(run="other", round=1, rho=0.4, answers=1, terms="", question="")
            sites.ledger(site).charge(other)  # another run was accepted during this one

    sites.before_each = other_run
    err, state = run(tmp_path / "run", sites, config(5, mode=mode))
    assert err.exit_status == 5
    assert err.message == "the privacy budget is spent after 2 of 5 rounds; the model of round 2 is final"
    assert "is spent; another answer would raise that to" in err.hint
    assert (state.status, state.committed_rounds) == ("completed", 2)


def test_an_owner_who_requires_privacy_refuses_requests_without_it(tmp_path):
    worker, model = Sites(tmp_path).workers["site-1"], initial_arrays(Digits(network="linear"), 1)
    (worker.secure.directory / "policy.toml").write_text(closed("[privacy]\nrequired = true\nepsilon_per_run = 4.1"))
    for phase in ("train", "evaluate"):
        failure = worker.answer(Request(phase=phase, round=1, attempt=1, seed=1, cohort=4), model).failure
        assert failure.code == "refused"
        assert "privacy.required = true" in failure.reason
    assert worker.secure.policy().privacy_required
    assert "epsilon_per_run = 4.1" in worker.answer(asked(epsilon=5.0), model).failure.reason
    assert worker.answer(asked(), model).failure is None


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"secagg": False}, r'privacy.mode "distributed" needs \[secagg\]'),
        ({"training": {"epochs": 3}}, "training.epochs is 3, must be 1 with"),
        ({"training": {"optimiser": "adam"}}, "training.optimiser is adam"),
        ({"training": {"weight_decay": 0.1}}, "training.weight_decay"),
        ({"training": {"max_batches": 2}}, "training.max_batches"),
        ({"strategy": {"name": "fedprox"}}, "fedprox"),
        ({"secagg": {"clip": 0.1}}, "secagg.clip"),
        ({"secagg": {"profile": "packed16"}}, "secagg.profile"),
        ({"evaluation": {"metrics": ["f1"]}}, "evaluation.metrics"),
    ],
)
def test_settings_that_conflict_with_privacy_are_refused_by_name(tables, words):
    tables = {"task": DIGITS, "secagg": {}, "privacy": {"epsilon": 4}, **tables}
    with pytest.raises(ConfigError, match=words):
        RunConfig.from_dict({name: table for name, table in tables.items() if table is not None})


def test_ten_private_sites_learn_digits(tmp_path):
    what = config(60, evaluation={"centre_every": 60})
    state = simulate(what, tmp_path / "run", sites=10)
    assert state.rounds[60].evaluated["centre"].metrics["accuracy"] > 0.88
    assert 3.5 < state.rounds[60].committed.metrics["epsilon"] <= 4
