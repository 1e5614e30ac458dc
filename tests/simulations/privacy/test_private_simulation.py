"""Private simulations: the fast path versus the full protocol, central DP, site-level DP and the audit."""

import dataclasses
import json
import math
from collections import Counter

import numpy as np
import pytest

from fl.aggregation.private import terms_of
from fl.arrays import ArrayFile
from fl.cli import main
from fl.errors import ConfigError, FaultError, RunError, TaskError
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import read
from fl.privacy.audit import Audit
from fl.privacy.cost import epsilon_of, rho_of
from fl.privacy.terms import Terms
from fl.runfile.population import PopulationConfig
from fl.tasks.builtin.digits import Digits
from fl.tasks.per_example import sums
from simulations import Scenario, simulate
from simulations.privacy.audit import audit
from simulations.world.faults import FaultConfig
from tests.fl.workflows.test_private import config
from tests.simulations.test_scenarios_shipped import scenario

RUN = '[task]\nname = "digits"\nnetwork = "linear"\n[run]\nrounds = 2\n[secagg]\n[privacy]\nepsilon = 4.0\n'


def fl(arguments):
    with pytest.raises(SystemExit, match="0"):
        main(arguments)


def trained(what, directory, **how):
    state = simulate(what, directory, sites=5, **how)
    with ArrayFile(model_path(directory, state.committed_rounds)) as model:
        return model.vector_P.astype(float), state.rounds[1].committed.num_examples


@pytest.mark.parametrize("protects", ["record", "site"])
@pytest.mark.parametrize(("mode", "times"), [("distributed", 5 / 3), ("local", 5), ("central", 1)])
def test_both_paths_are_reproducible_and_have_the_guaranteed_noise(tmp_path, mode, times, protects):
    """4,810 parameters estimate the standard deviation to 1 %, so a 5 % bound fails for one seed in a million."""
    privacy = {"epsilon": 8, "mode": mode, "protects": protects}
    what = config(1, mode=mode, task={"name": "digits", "network": "mlp"}, privacy=privacy, strategy={"name": "fedavg"})
    without, number = trained(what, tmp_path / "without", noise=False)
    promised = terms_of(what).cost.noise_multiplier * math.sqrt(times) * 0.5 / number
    for exact in (False, True):
        found, again = (trained(what, tmp_path / f"{exact}{time}", exact=exact)[0] for time in (1, 2))
        assert (found == again).all()
        assert np.sqrt(np.mean((found - without) ** 2)) == pytest.approx(promised, rel=0.05)
        assert any((tmp_path / f"{exact}1").rglob("receipt.json")) == (exact and mode == "distributed")


@dataclasses.dataclass(frozen=True)
class Faulty(Digits):
    network: str = "linear"

    def train_data(self, site):
        if site.partition_id == 2:
            raise FaultError("labels are swapped", public=True)
        return super().train_data(site)


@pytest.mark.parametrize("exact", [False, True])
def test_a_fault_at_one_site_ends_the_run_on_both_paths(tmp_path, exact):
    with pytest.raises(RunError, match="labels are swapped"):
        simulate(Faulty(), tmp_path, sites=5, rounds=2, exact=exact, overrides={"privacy.epsilon": 4.0})


@pytest.mark.extended
def test_whole_sites_take_turns_drop_out_and_learn_with_a_trusted_centre(tmp_path):
    privacy = {"epsilon": 20, "mode": "central", "protects": "site", "rounds_each": 4, "spare_rounds": 0}
    what = config(
        8, mode="central", privacy=privacy, training={"epochs": 2, "learning_rate": 0.5}, evaluation={"centre_every": 8}
    )
    scenario = Scenario(config=what, population=PopulationConfig(sites=100), faults=FaultConfig(dropout=0.1))
    state = simulate(scenario, tmp_path / "run")
    sums = [state.rounds[number].sum for number in range(1, 9)]
    assert max(Counter(site for it in sums for site in it.survivors).values()) == 4
    assert any(it.dropped for it in sums)
    assert state.rounds[8].committed.metrics["epsilon"] == pytest.approx(20, abs=0.01)
    assert state.rounds[8].evaluated["centre"].metrics["accuracy"] > 0.6


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"strategy": {"name": "median"}}, "strategy median needs individual updates"),
        ({"journal": {"keep_updates": True}}, "the updates have no noise"),
        ({"secagg": {}}, "central mode trusts the centre"),
    ],
)
def test_features_that_would_bypass_central_noise_are_rejected(tmp_path, tables, words):
    with pytest.raises(ConfigError, match=words):
        simulate(config(mode="central", **tables), tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_settings_that_every_site_would_refuse_are_rejected_before_the_run(tmp_path):
    with pytest.raises(TaskError, match="does not identify the patient of each example"):
        simulate(config(privacy={"epsilon": 4, "protects": "patient"}), tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.extended
@pytest.mark.parametrize(("name", "mode"), [("secure-cohort", "distributed"), ("hospital-hours", "local")])
def test_a_private_run_continues_despite_dropouts_and_closed_training_windows(tmp_path, name, mode):
    changes = {"run.rounds": 3, "training": {}, "sweep": {}, "privacy": {"epsilon": 4, "mode": mode, "max_dropouts": 2}}
    state = simulate(scenario(name).changed(changes), tmp_path / "run")
    assert state.rounds[3].committed.metrics["epsilon"] <= 4
    assert any(
        isinstance(it.event, events.SiteWaits) or getattr(it.event, "dropped", ()) for it in read(tmp_path / "run")
    )


def test_an_audit_detects_halved_noise_and_accepts_correct_noise():
    random, mu = np.random.default_rng(1), math.sqrt(2 * rho_of(2, 1e-5))

    def audits(factor):
        coins = random.random((100, 5000)) < 0.5
        return [Audit.of(random.normal(is_in * mu * factor), is_in, mu) for is_in in coins]

    assert all(it.passed and it.epsilon_lower_bound < epsilon_of(mu**2 / 2, 1e-9) for it in audits(1))
    assert not any(it.passed for it in audits(1.5))
    sure = 0.05 ** (1 / 50)  # with this chance at each, all 50 guesses are right one time in twenty
    assert audits(20)[0].epsilon_lower_bound == pytest.approx(math.log(sure / (1 - sure)), abs=1e-3)


@pytest.mark.parametrize("fault", [None, "half the noise", "cut too long"])
@pytest.mark.parametrize("mode", ["distributed", "local", "central"])
def test_canaries_show_a_fault_in_the_real_protocol(monkeypatch, mode, fault):
    """A false alarm at one seed in a million."""
    grid = Terms.grid

    def halved(*arguments, **named):
        found = grid(*arguments, **named)
        return dataclasses.replace(found, sigma=found.sigma / 2)

    if fault:
        monkeypatch.setattr(*((Terms, "grid", halved) if fault == "half the noise" else (sums, "CLIP_NORM", 2.0)))
    found, _ = audit(config(2, mode=mode, epsilon=16), sites=4, canaries=1000)
    assert found.passed == (fault is None)
    assert found.mu > found.allowed_mu - 5 * found.error  # it does see them


def test_the_commands_try_and_audit_a_run_file(tmp_path, capsys):
    (file := tmp_path / "run.toml").write_text(RUN)
    fl(["run", "audit-privacy", str(file), "--canaries", "1000", "--json"])
    low, high = json.loads(capsys.readouterr().out)["between"]
    assert 1 < low < 4 < high
    fl(["run", "privacy", str(file), "--num-sites", "5", "--examples", "50", "--simulate", "--json"])
    output = json.loads(capsys.readouterr().out)
    assert output["tried"]["with_noise"]["loss"] != output["tried"]["without_noise"]["loss"]
    assert "noise is larger than its gradient" in output["warnings"][0]


def test_a_report_states_the_guarantee_and_smooths_the_noise(tmp_path):
    simulate(config(7), tmp_path / "run", sites=4)
    fl(["run", "report", str(tmp_path / "run"), "--out", str(tmp_path / "page.html")])
    page = (tmp_path / "page.html").read_text()
    assert "ε ≤ 4 at δ = 1e-5 for each record" in page
    assert "mean of five rounds" in page
