"""Personalised runs on the real engine and workers, compared with plain-PyTorch references."""

import dataclasses
import json

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from fl.config import to_dict
from fl.errors import ConfigError, RunError, TaskError, TooFewSitesError
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal, load_state, read
from fl.protocol.operations import Personalise, operation_of
from fl.protocol.port import Failure, Reply
from fl.report.facts.gather import gather
from fl.report.render.page import render
from fl.runfile import RunConfig
from fl.tasks import load_model
from fl.tasks.personalisation.site import stored_model
from fl.tasks.weights.frozen import IncompleteModelError, local_names
from fl.worker.state_versions import StateVersions
from fl.worker.worker import Worker
from fl.workflows import export
from fl.workflows.personalisation import LOCAL_RESTARTS
from simulations import Scenario, simulate
from simulations.engine.site_stores import site_store
from simulations.outcome import Outcome
from tests.support import personalised as reference
from tests.support.rounds.killed import Killed

SITES = [f"site-{number}" for number in range(1, 6)]
TABLES = {
    "fedbn": {"personalisation": {"method": "fedbn"}},
    "fedper": {"personalisation": {"method": "fedper"}},
    "ditto": {"personalisation": {"method": "ditto", "ditto_lambda": 0.7}},
    "finetune": {"personalisation": {"method": "finetune", "epochs": 3, "learning_rate": 0.1}},
    "local": {"task": {"name": f"{reference.__name__}:OwnHead"}, "run": {"site_state": True}},
}
REFERENCES = {
    "fedbn": lambda cohorts: reference.partial_averaging(cohorts, "bn."),
    "fedper": lambda cohorts: reference.partial_averaging(cohorts, "head."),
    "local": lambda cohorts: reference.partial_averaging(cohorts, "head."),
    "ditto": lambda cohorts: reference.ditto(cohorts, 0.7),
    "finetune": lambda cohorts: reference.fine_tuning(cohorts, SITES, 3, 0.1),
}
CONDITIONS = {
    "plain": {},
    "secure": {"secagg": {"clip": 32.0}},
    "sampled": {"round": {"cohort": 2}},
    "dropouts": {"faults": {"dropout": 0.3}, "round": {"quorum": 1}},
}


def scenario(*changes):
    training = {"batch_size": 100, "epochs": reference.EPOCHS, "learning_rate": reference.LEARNING_RATE, "momentum": 0}
    tables = {"task": {"name": f"{reference.__name__}:Shifted"}, "run": {"rounds": 3}, "training": training}
    tables |= {"population": {"sites": len(SITES)}, "engine": {"mode": "sequential"}}
    for change in changes:
        tables |= {name: tables.get(name, {}) | table for name, table in change.items()}
    return Scenario.from_dict(tables)


def cohorts_of(state):
    return [state.round(number).closed.survivors for number in range(1, state.committed_rounds + 1)]


def stored(directory):
    run = load_state(directory).run_id
    found = {site: stored_model(StateVersions(site_store(directory, site), run).latest()) for site in SITES}
    return {site: arrays for site, arrays in found.items() if arrays}


def assert_close(arrays, tensors, tolerance):
    assert {name for name, array in arrays.items() if array.size} == set(tensors)
    for name, tensor in tensors.items():
        np.testing.assert_allclose(arrays[name], tensor.detach(), rtol=tolerance, atol=tolerance, err_msg=name)


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """Return the directory of a method's finished run, which is simulated once."""
    root = tmp_path_factory.mktemp("personalised")

    def directory(method, condition="plain"):
        if not (path := root / f"{method}-{condition}").exists():
            simulate(scenario(TABLES[method], CONDITIONS[condition]), path)
        return path

    return directory


@pytest.mark.extended
@pytest.mark.parametrize("method", TABLES)
@pytest.mark.parametrize("condition", CONDITIONS)
def test_models_and_metrics_equal_those_of_the_reference(finished, method, condition):
    directory, tolerance = finished(method, condition), 2e-4 if condition == "secure" else 1e-5
    state = load_state(directory)
    assert condition in ("plain", "secure") or any(len(cohort) < len(SITES) for cohort in cohorts_of(state))
    shared, models = REFERENCES[method](cohorts_of(state))
    assert_close(load_file(model_path(directory, 3)), shared, tolerance)
    found = stored(directory)
    assert set(found) == set(models) == set(state.personalised.survivors)
    for site, model in models.items():
        assert_close(found[site], reference.floating(model), tolerance)
    losses = {site: reference.loss_of(model, site) for site, model in models.items()}
    mean = np.average([loss for loss, _ in losses.values()], weights=[size for _, size in losses.values()])
    assert state.personalised.metrics["loss"] == pytest.approx(mean, abs=tolerance)
    by_site = {site: metrics["loss"] for site, metrics in state.personalised.site_metrics.items()}
    expected = {} if condition == "secure" else {site: loss for site, (loss, _) in losses.items()}
    assert by_site == pytest.approx(expected, abs=tolerance)
    assert not state.warnings
    assert not state.data_warnings


def test_a_site_that_has_not_trained_its_local_layers_is_not_in_the_evaluation(finished):
    first = load_state(finished("fedbn", "sampled")).round(1)
    evaluated = {site for site, landed in first.evaluation.landed.items() if landed.num_examples}
    assert evaluated == set(first.closed.survivors) != set(SITES)


@pytest.mark.parametrize("method", ["fedbn", "ditto", "finetune"])
@pytest.mark.parametrize(
    ("condition", "kind", "count"),
    [("plain", events.UpdateLanded, 7), ("plain", events.SitePersonalised, 2), ("secure", events.Personalised, 1)],
)
@pytest.mark.extended
def test_a_resumed_run_gives_the_same_models(finished, tmp_path, monkeypatch, method, condition, kind, count):
    directory, what, seen = tmp_path / "run", scenario(TABLES[method], CONDITIONS[condition]), []

    def crashing(real):
        def write(journal, event):
            seen.append(isinstance(event, kind))
            if seen[-1] and sum(seen) == count:
                raise Killed
            return real(journal, event)

        return write

    with monkeypatch.context() as patch:
        for name in ("append", "defer"):
            patch.setattr(Journal, name, crashing(getattr(Journal, name)))
        with pytest.raises(Killed):
            simulate(what, directory)
    state, undisturbed = simulate(what, directory), finished(method, condition)
    if condition == "plain":  # the rounding of masked updates is random
        np.testing.assert_equal(stored(directory), stored(undisturbed))
    assert state.personalised.metrics == pytest.approx(load_state(undisturbed).personalised.metrics, abs=1e-4)
    stored_at = [record.event.site for record in read(directory) if isinstance(record.event, events.SitePersonalised)]
    assert sorted(stored_at) == SITES


def refuse_final_step(monkeypatch, sites, failure, times):
    real, refused = Worker.answer, []

    def answer(worker, request, *arguments, **named):
        site = worker.site.id
        if isinstance(operation_of(request), Personalise) and site in sites and refused.count(site) < times:
            refused.append(site)
            return Reply(site=site, request=request, failure=failure)
        return real(worker, request, *arguments, **named)

    monkeypatch.setattr(Worker, "answer", answer)


@pytest.mark.parametrize(("times", "without"), [(2, {}), (3, {"site-2": "disk full"})])
def test_a_site_has_three_attempts_at_the_final_step(tmp_path, monkeypatch, times, without):
    refuse_final_step(monkeypatch, ["site-2"], Failure(code="task_failed", reason="disk full"), times)
    state = simulate(scenario(TABLES["finetune"], {"run": {"rounds": 1}}), tmp_path / "run")
    assert (state.status, state.personalised.without) == ("completed", without)
    assert state.warnings == ["1 site has no personalised model; site-2: disk full"] * bool(without)


def test_a_run_in_which_no_site_stores_a_model_fails_and_can_be_resumed(tmp_path, monkeypatch):
    refuse_final_step(monkeypatch, SITES, Failure(code="task_failed", reason="disk full"), 3)
    what = scenario(TABLES["fedbn"], {"run": {"rounds": 1}})
    with pytest.raises(TooFewSitesError, match=r"no site could build its personalised model.*disk full"):
        simulate(what, tmp_path / "run")
    assert list(simulate(what, tmp_path / "run").personalised.survivors) == SITES


def test_fine_tuning_after_a_private_run_releases_nothing(tmp_path):
    private = {"task": {"name": "digits", "network": "linear"}, "secagg": {}}
    private |= {"training": {"epochs": 1}, "strategy": {"name": "fedavg"}, "privacy": {"epsilon": 4, "clip": 0.5}}
    state = simulate(scenario(TABLES["finetune"], private), tmp_path / "run")
    without = simulate(scenario(private), tmp_path / "without")
    assert (state.epsilon, state.personalised.metrics, state.personalised.site_metrics) == (without.epsilon, {}, {})
    final, found = load_file(model_path(tmp_path / "run", 3)), stored(tmp_path / "run")
    assert list(found) == SITES
    assert all((arrays["1.weight"] != final["1.weight"]).any() for arrays in found.values())


@pytest.mark.parametrize(
    ("method", "change", "error", "message"),
    [
        ("fedbn", {"privacy": {"epsilon": 4}}, ConfigError, r"\[privacy\] does not account"),
        ("ditto", {"privacy": {"epsilon": 4}}, ConfigError, r"\[privacy\] does not account"),
        ("ditto", {"run": {"site_state": False}}, ConfigError, "needs site state"),
        ("fedper", {"evaluation": {"centre_every": 1}}, ConfigError, "no complete model"),
        ("fedbn", {"run": {"send_frozen": True}}, ConfigError, "cannot be complete"),
        ("fedbn", {"personalisation": {"epochs": 2}}, ConfigError, "fedbn does not use it"),
        ("fedper", {"personalisation": {"local_layers": []}}, ConfigError, "needs 1 to 100 names"),
        ("fedper", {"personalisation": {"local_layers": ["head", "hed"]}}, TaskError, "'hed' matches no shared"),
        ("fedper", {"personalisation": {"local_layers": ["*"]}}, TaskError, "sites would share nothing"),
        ("fedbn", {"task": {"name": f"{reference.__name__}:Linear"}}, TaskError, "no normalisation layer"),
        ("local", {"evaluation": {"centre_every": 1}}, RunError, "head.weight, so the centre has no complete model"),
        ("local", {"run": {"site_state": False}}, RunError, "must keep between rounds"),
    ],
)
def test_an_impossible_run_is_refused_before_round_1(tmp_path, method, change, error, message):
    with pytest.raises(error, match=message):
        simulate(scenario(TABLES[method], change), tmp_path / "run")
    assert not (tmp_path / "run").exists() or not load_state(tmp_path / "run").initialised


def test_the_table_reaches_sites_only_in_training_runs_that_set_it():
    config = scenario(TABLES["ditto"]).config
    assert RunConfig.from_dict(json.loads(json.dumps(config.to_dict()))) == config
    assert "personalisation" not in config.to_dict()["training"]
    assert to_dict(config.training)["personalisation"] == TABLES["ditto"]["personalisation"]
    assert "personalisation" not in to_dict(dataclasses.replace(config, personalisation=None).training)
    assert scenario(TABLES["ditto"], {"measure": {"question": "readiness"}}).config.training.personalisation is None


def test_a_global_model_without_its_local_layers_is_never_used(finished, tmp_path):
    path = model_path(finished("fedbn"), 3)
    with pytest.raises(IncompleteModelError, match=r"lacks local tensors .*\(bn\.weight and 3 more\)"):
        load_model(reference.Shifted(), path)
    with pytest.raises(IncompleteModelError, match="cannot be exported"):
        export.export(export.from_journal(finished("fedbn")), tmp_path / "m.onnx", export.ExportOptions(code=tmp_path))
    for question in ("evaluation", "vote"):
        with pytest.raises(RunError, match="cannot be evaluated"):
            simulate(scenario({"measure": {"question": question, "models": [str(path)]}}), tmp_path / question)


def test_local_layers_start_from_the_values_of_a_complete_initial_model(tmp_path):
    start = reference.descend(reference.network(), "site-9")
    start.bn.num_batches_tracked.zero_()
    save_file({name: tensor.numpy() for name, tensor in reference.floating(start).items()}, tmp_path / "start")
    state = simulate(scenario(TABLES["fedbn"], {"run": {"initial_model": str(tmp_path / "start")}}), tmp_path / "run")
    _, models = reference.partial_averaging(cohorts_of(state), "bn.", start)
    assert_close(stored(tmp_path / "run")["site-3"], reference.floating(models["site-3"]), 1e-5)
    final = load_file(model_path(tmp_path / "run", 3))
    np.testing.assert_array_equal(final["__local__/bn.weight"], start.bn.weight.detach())
    assert LOCAL_RESTARTS not in state.warnings


def test_a_warm_start_from_an_incomplete_model_needs_the_same_local_layers_and_warns(finished, tmp_path):
    parent = {"run": {"rounds": 1, "initial_model": str(model_path(finished("fedbn"), 3))}}
    for number, method in enumerate(({}, TABLES["fedper"])):
        with pytest.raises(RunError, match=r"initial_model lacks bn\.weight"):
            simulate(scenario(method, parent), tmp_path / str(number))
    assert simulate(scenario(TABLES["fedbn"], parent), tmp_path / "run").warnings == [LOCAL_RESTARTS]
    assert len(local_names(load_file(model_path(tmp_path / "run", 1)))) == 4


@pytest.mark.parametrize("strategy", ["fedadam", "fedprox", "median", "scaffold", "flwr.serverapp.strategy:FedAvg"])
@pytest.mark.parametrize("method", ["fedbn", "ditto"])
@pytest.mark.extended
def test_methods_combine_with_server_strategies(tmp_path, method, strategy):
    state = simulate(scenario(TABLES[method], {"strategy": {"name": strategy}}), tmp_path / "run")
    assert list(state.personalised.survivors) == SITES
    assert state.personalised.metrics["loss"] < np.log(2)


def test_a_process_pool_gives_the_same_personalised_models(finished, tmp_path):
    simulate(scenario(TABLES["ditto"], {"engine": {"mode": "pool", "workers": 2}}), tmp_path / "run")
    np.testing.assert_equal(stored(tmp_path / "run"), stored(finished("ditto")))


def test_results_say_which_model_each_metric_describes(finished):
    directory = finished("ditto")
    state = load_state(directory)
    outcome = Outcome.of(directory, state, scenario(TABLES["ditto"]))
    own, shared = state.personalised, state.round(3)
    assert outcome.figures["personalised_loss"] == own.metrics["loss"] != outcome.figures["loss"]
    at_site = outcome.summary.personalisation.sites["site-2"]
    assert at_site.personalised == own.site_metrics["site-2"]
    assert at_site.global_model == shared.evaluation.landed["site-2"].metrics
    rows = dict(outcome.summary.rows(directory))
    assert "rounds are those of the global model" in rows["personalisation"]
    assert "; global model " in rows["personalised accuracy at site-2"]
    assert "loss, global" in render(gather(directory))
    page = render(gather(finished("fedbn")))
    assert "All metrics are those of the personalised models" in page
    assert "loss, global" not in page
