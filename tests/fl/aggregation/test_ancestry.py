"""A model's ε covers its ancestors. The reference converts the costs in the journals by a formula of its own."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

from fl import cli
from fl.aggregation import ancestry, data_checks
from fl.commands import privacy as privacy_commands
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_config, load_state, read
from fl.privacy.guarantee import SIMULATED, Guarantee
from fl.report.facts.gather import gather
from fl.report.render import view
from fl.workflows import export
from simulations.outcome import SimulatedRun
from simulations.report.trial import read_trial
from tests.fl.aggregation.test_data_checks import COLUMNS, run, write

ROUNDS = 2
SCALE = {"scale": {name: [5, 3] for name in COLUMNS}, "hidden": []}


def epsilon_by_hand(rho, delta=1e-5):
    """Canonne, Kamath and Steinke 2020, corollary 13, on a grid of Rényi orders."""
    order = 1 + np.logspace(-3, 4, 200_000)
    return np.min(order * rho + (np.log(1 / delta) + (order - 1) * np.log1p(-1 / order) - np.log(order)) / (order - 1))


def rho_in(*journals):
    return sum(it.event.rho for one in journals for it in read(one) if isinstance(it.event, events.PrivacyPaid))


def train(root, name, parent=None, *, is_private=True, **privacy):
    """Return the journal of a run at three sites."""
    start = {"rounds": ROUNDS} | ({"initial_model": str(parent)} if parent else {})
    tables = {"privacy": {"epsilon": 4.0, **privacy}, "training": {}} if is_private else {}
    run(root / name, write(root / "data"), task=SCALE, run=start, secure=is_private, **tables)
    return root / name / "run"


def last(journal):
    return model_path(journal, ROUNDS)


@pytest.fixture
def without_records(monkeypatch):
    """Runs record no guarantee in their models and journals, until ``undo``."""
    monkeypatch.setattr("fl.workflows.training.Engine._initial_guarantee", None)
    return monkeypatch


def test_every_output_states_the_epsilon_of_all_ancestors(tmp_path, capsys):
    journals = [train(tmp_path, "0")]
    for number in (1, 2):
        downloaded = shutil.copy(last(journals[-1]), tmp_path / f"download-{number}.safetensors")
        journals.append(train(tmp_path, str(number), downloaded))
    newest = journals[-1]
    expected = pytest.approx(epsilon_by_hand(rho_in(*journals)), abs=1e-4)
    own = pytest.approx(epsilon_by_hand(rho_in(newest)), abs=1e-4)
    with safetensors.safe_open(last(newest), "numpy") as file:
        assert json.loads(file.metadata()["fedfleet.privacy"])["rho"] == pytest.approx(rho_in(*journals))
    assert export._lineage(export.from_journal(newest))["epsilon"] == expected
    assert SimulatedRun.in_directory(load_state(newest), newest).metrics["epsilon"] == expected
    assert read_trial(newest).final("training", "epsilon") == expected
    facts = gather(newest, read(newest))
    assert view._privacy(facts)[0].value == f"ε = {expected.expected:.2f}"
    assert "including 2 earlier runs" in dict(facts.summary.rows(None))["model's privacy"]
    privacy_commands.budget(newest, as_json=True)
    budget = json.loads(capsys.readouterr().out)
    assert (budget["model_epsilon"], budget["epsilon"]) == (expected, own)


def test_a_model_without_ancestors_has_the_epsilon_of_its_run(tmp_path):
    journal = train(tmp_path, "first")
    assert export.from_journal(journal).epsilon == pytest.approx(epsilon_by_hand(rho_in(journal)), abs=1e-4)
    assert gather(journal, read(journal)).summary.guarantee is None


def test_there_is_no_epsilon_after_training_without_noise_in_any_generation(tmp_path):
    plain = train(tmp_path, "plain", last(train(tmp_path, "private")), is_private=False)
    child = train(tmp_path, "child", shutil.copy(last(plain), tmp_path / "download.safetensors"))
    for journal in (plain, child, train(tmp_path, "grandchild", last(child))):
        assert export._lineage(export.from_journal(journal))["epsilon"] is None
        assert "epsilon" not in SimulatedRun.in_directory(load_state(journal), journal).metrics
    assert view._privacy(gather(child, read(child)))[0].value == "no ε"


def test_pretrained_weights_cost_nothing_and_are_named_as_not_covered(tmp_path):
    weights = tmp_path / "pretrained.safetensors"
    safetensors.numpy.save_file(safetensors.numpy.load_file(last(train(tmp_path, "shapes"))), weights)
    first = train(tmp_path, "first", weights)
    second = train(tmp_path, "second", last(first))
    lineage = export._lineage(export.from_journal(second))
    assert lineage["epsilon"] == pytest.approx(epsilon_by_hand(rho_in(first, second)), abs=1e-4)
    assert lineage["has_outside_weights"]


def test_the_journals_give_the_epsilon_of_models_whose_header_lacks_it(tmp_path, without_records):
    first = train(tmp_path, "first")
    second = train(tmp_path, "second", last(first))
    without_records.undo()
    assert export.from_journal(second).epsilon == pytest.approx(epsilon_by_hand(rho_in(first, second)), abs=1e-4)
    kept = shutil.copy(last(second), tmp_path / "7.safetensors")
    assert ancestry.of_model(kept) is None
    data_checks.Lineage.of(last(second)).save(kept)
    ancestry.keep(ancestry.of_model(last(second)), kept)
    third = train(tmp_path, "third", kept)
    assert export.from_journal(third).epsilon == pytest.approx(epsilon_by_hand(rho_in(first, second, third)), abs=1e-4)
    shutil.rmtree(first)
    assert ancestry.inherited_guarantee(load_state(second), load_config(second)).epsilon is None


def test_a_simulation_and_a_plan_cover_the_ancestors(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    tables = 'task.name = "digits"\nprivacy.epsilon = 4.0\nsecagg = {}\nrun.rounds = 2\n'
    Path("first.toml").write_text(tables)
    Path("second.toml").write_text(f'{tables}run.initial_model = "{last(Path("first"))}"\n')
    for name in ("first", "second"):
        capsys.readouterr()
        assert cli.run(["sim", "run", f"{name}.toml", "--num-sites", "3", "--out", name]) == 0
    expected = epsilon_by_hand(rho_in(Path("first"), Path("second")))
    assert f"ε = {expected:.2f}" in capsys.readouterr().out
    assert export._lineage(export.from_journal(Path("second")))["epsilon"] == pytest.approx(expected, abs=1e-4)
    assert cli.run(["run", "privacy", "second.toml", "--num-sites", "3", "--examples", "900", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["model"].endswith(SIMULATED)  # a plan is that of a deployed run


def test_units_compose_at_the_smallest_and_a_record_can_reverse_a_sites_update():
    of_site = Guarantee(delta=1e-6, protects="site").after(0.1, "site")
    of_record = Guarantee(delta=1e-5, protects="record").continuing(of_site).after(0.2, "record")
    assert of_record.epsilon == pytest.approx(epsilon_by_hand(2**2 * 0.1 + 0.2), abs=1e-4)
    again = Guarantee(delta=1e-5, protects="site").continuing(of_record).after(0.1, "site")
    assert (again.protects, again.rho) == ("record", pytest.approx(1.0))


def test_a_deployed_model_has_no_epsilon_after_a_simulated_ancestor():
    simulated = Guarantee(delta=1e-5, protects="record", is_simulated=True, rho=0.1)
    assert Guarantee(delta=1e-5, protects="record").continuing(simulated).obstacle == SIMULATED
    assert Guarantee(delta=1e-5, protects="record", is_simulated=True).continuing(simulated).rho == 0.1


@pytest.mark.parametrize("header", ["", "[]", '{"rho": -1, "delta": 1e-5, "protects": "record"}', '{"rho": 0.1}'])
def test_a_damaged_header_gives_no_guarantee(tmp_path, header):
    path = tmp_path / "model.safetensors"
    safetensors.numpy.save_file({"w": np.zeros(1, np.float32)}, path, metadata={ancestry.HEADER: header})
    assert (ancestry.of_model(path), ancestry.is_outside(path)) == (None, False)
