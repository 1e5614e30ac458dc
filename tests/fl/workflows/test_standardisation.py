"""Global standardisation: computed once, stored with the model, and identical at sites, centre and in simulations."""

import itertools
import json

import numpy as np
import pandas as pd
import pytest

from fl.arrays import ArrayFile, Layout, write_arrays
from fl.errors import ConfigError, JournalError, RunError, TooFewSitesError
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal, load_state
from fl.runfile import RunConfig, options
from fl.tasks import create
from fl.workflows import standardisation
from simulations import Scenario, simulate
from simulations.parity import prove
from tests.support.rounds.hospitals import TASK, answer, write_tables
from tests.support.rounds.killed import in_child, kill_at, model_after
from tests.support.rounds.working import measuring, serve

FILLED = {**TASK, "missing": "mean", "hidden": []}
RUN = {"run": {"rounds": 1}, "task": FILLED, "data": {"scale": "all", "training_only": False}, "round": {"wait_s": 0.1}}


@pytest.fixture
def hospitals(tmp_path):
    return write_tables(tmp_path / "data", 90, 40, 70)


def run(folder, tables, directories, **how):
    config, sites, credentials = measuring(folder, tables, directories, **how)
    return serve(folder / "run", config, sites, credentials), sites


def header(folder):
    with ArrayFile(model_path(folder / "run", 1)) as model:
        return standardisation.of_model(model)


def rewrite(hospitals, change):
    for table, directory in zip(hospitals[0], hospitals[1].values(), strict=True):
        change(table).to_csv(directory / "patients.csv", index=False)


@pytest.mark.parametrize("secure", [False, True])
def test_journal_and_model_have_the_scale_of_the_joined_table(tmp_path, hospitals, secure):
    state, _ = run(tmp_path, RUN, hospitals[1], secure=secure)
    joined, found = pd.concat(hospitals[0]), header(tmp_path)
    assert found == state.measured.agreed
    joined["admitted"] = (joined.admitted - pd.Timestamp("2020-01-01")).dt.days
    names = ("age", "crp", "admitted")
    assert found["scale"] == {name: pytest.approx([joined[name].mean(), joined[name].std()]) for name in names}
    assert found["shares"]["smoker"] == [(joined.smoker == "yes").mean()]
    assert "quantiles" not in json.dumps(answer(tmp_path / "run"))


def test_a_row_is_the_same_input_at_every_site_also_where_values_are_missing(tmp_path, hospitals):
    def every_second_the_same(table):
        table.loc[::2, ["age", "crp", "ward", "admitted", "smoker"]] = [500, np.nan, None, pd.NaT, None]
        return table

    rewrite(hospitals, every_second_the_same)
    _, sites = run(tmp_path, RUN, hospitals[1])
    inputs = [worker.task.train_data(worker.site).tensors[0] for worker in sites.workers.values()]
    assert len({tuple(rows[rows[:, 0].argmax()].tolist()) for rows in inputs}) == 1


@pytest.mark.parametrize("mode", ["sequential", "vectorised"])
def test_simulated_sites_and_the_centre_behave_as_if_the_run_file_had_the_scale(tmp_path, hospitals, mode):
    task = FILLED | {"centre": str(hospitals[1]["site-1"] / "patients.csv")}
    tables = RUN | {"task": task, "evaluation": {"centre_every": 1}, "engine": {"mode": mode}}
    tables["population"] = {"sites": 3, "data": str(tmp_path / "data")}
    measured = simulate(Scenario.from_dict(tables), tmp_path / "measured")
    given = tables | {"data": {"scale": "site"}, "task": task | measured.measured.agreed}
    assert simulate(Scenario.from_dict(given), tmp_path / "given").rounds[1].evaluated == measured.rounds[1].evaluated
    own = simulate(Scenario.from_dict(tables | {"data": {"scale": "site"}}), tmp_path / "own")
    assert own.measured is None
    assert own.rounds[1].evaluated != measured.rounds[1].evaluated


@pytest.mark.parametrize("is_split_by_found", [False, True])
def test_parity_splits_by_the_categories_that_the_run_has_used(tmp_path, hospitals, monkeypatch, is_split_by_found):
    task = FILLED | {"group": "", "categories": {"ward": ["absent", "surgery"]}}
    with monkeypatch.context() as patch:
        if is_split_by_found:  # as in a journal of 0.2.0
            patch.setattr("fl.workflows.data_statistics._stable_split", lambda task, agreed: {})
        data = {"categories": "found", "scale": "all", "training_only": not is_split_by_found}
        state, _ = run(tmp_path, RUN | {"task": task, "data": data}, hospitals[1])
    assert ("split_categories" in state.measured.agreed) != is_split_by_found
    prove(tmp_path / "run", tmp_path / "same", data=tmp_path / "data").check()


def test_parity_recomputes_the_scale_and_detects_different_data(tmp_path, hospitals):
    run(tmp_path, RUN, hospitals[1])
    prove(tmp_path / "run", tmp_path / "same", data=tmp_path / "data").check()
    rewrite(hospitals, lambda table: table.assign(age=table.age + 1))
    assert (
        "the global standardisation differs"
        in prove(tmp_path / "run", tmp_path / "other", data=tmp_path / "data").reason
    )


def test_a_model_keeps_its_scale_when_it_is_evaluated_or_trained_further(tmp_path, hospitals):
    first, _ = run(tmp_path, RUN, hospitals[1])
    file = str(model_path(tmp_path / "run", 1))
    run(tmp_path / "asks", RUN | {"measure": {"question": "evaluation", "models": [file]}}, hospitals[1])
    expected = first.rounds[1].evaluated["sites"].metrics
    assert answer(tmp_path / "asks/run")["models"][0]["metrics"] == pytest.approx(expected)
    further, _ = run(tmp_path / "further", RUN | {"run": {"rounds": 1, "initial_model": file}}, hospitals[1])
    assert (further.measured, header(tmp_path / "further")) == (None, header(tmp_path))


def test_categories_and_classes_that_no_site_has_are_removed_from_the_model(tmp_path, hospitals):
    rewrite(hospitals, lambda table: table.assign(ward=["burns", *table.ward[1:]]))
    task = FILLED | {"classes": ["no", "maybe", "yes"], "categories": {"ward": ["eyes", "surgery", "burns"]}}
    data = {"scale": "all", "categories": "found", "classes": "found", "min_count": 4}
    state, _ = run(tmp_path, RUN | {"task": task, "data": data}, hospitals[1])
    found = header(tmp_path)
    assert (found["categories"], found["classes"]) == ({"ward": ["surgery"]}, ["no", "yes"])
    assert sum(found["shares"]["ward"]) == pytest.approx(1)
    assert state.initialised.parameters == 2 * (6 + 1)
    rewrite(hospitals, lambda table: table.assign(urgent="no"))
    with pytest.raises(RunError, match=r"1 of task\.classes occurs"):
        run(tmp_path / "one", RUN | {"task": task, "data": data}, hospitals[1])


def test_a_target_is_scaled_a_constant_is_not_and_a_configured_scale_is_kept(tmp_path, hospitals):
    rewrite(hospitals, lambda table: table.assign(dose=0.1))
    task = {"name": "tabular", "target": "age", "columns": ["dose", "patient"], "scale": {"patient": [2000, 900]}}
    run(tmp_path, RUN | {"task": task}, hospitals[1])
    found, age = header(tmp_path), pd.concat(hospitals[0]).age
    assert found["scale"] == {"dose": [pytest.approx(0.1), 1.0], "patient": [2000, 900]}
    assert [found["target_mean"], found["target_std"]] == pytest.approx([age.mean(), age.std()])


def test_a_site_without_a_table_is_named_and_too_many_of_them_end_the_run(tmp_path, hospitals):
    (hospitals[1]["site-2"] / "patients.csv").unlink()
    assert run(tmp_path, RUN, hospitals[1])[0].measured.survivors == ("site-1", "site-3")
    (hospitals[1]["site-3"] / "patients.csv").unlink()
    with pytest.raises(TooFewSitesError, match="computing data statistics: 1 of 2 needed sites can answer; site-2"):
        run(tmp_path / "few", RUN, hospitals[1])


@pytest.mark.parametrize("more", [{}, {"secagg": {}}, {"round": {"open_for_s": 86_400}}])
def test_statistics_and_class_counts_wait_for_training_windows(tmp_path, hospitals, more):
    population = {"sites": 3, "data": str(tmp_path / "data")}
    tables = RUN | {"round": {}, "training": {"class_weights": "balanced"}, "population": population} | more
    state = simulate(
        Scenario.from_dict(
            tables | {"devices": [{"name": "noon", "samples_per_s": 10.0, "hours": ["daily 11:00-15:00"]}]}
        ),
        tmp_path / "run",
    )
    assert (state.status, len(state.measured.survivors), state.classes.sites) == ("completed", 3, 3)
    assert "site_waits" in (tmp_path / "run/events.jsonl").read_text()


@pytest.mark.parametrize(
    ("secure", "stride"),
    [
        pytest.param(False, 1, marks=pytest.mark.guarantee),
        pytest.param(True, 7, marks=pytest.mark.guarantee),
        pytest.param(True, 1, marks=pytest.mark.extended),
    ],
)
def test_killed_at_each_durable_step_the_run_has_the_same_scale(tmp_path, hospitals, secure, stride):
    tables = RUN | {"evaluation": {"sites_every": 0}} if secure else RUN  # its sums would come after every kill
    run(tmp_path, tables, hospitals[1], secure=secure)
    for step in itertools.count(1, stride):
        directory = tmp_path / str(step) / "run"
        config, sites, credentials = measuring(directory.parent, tables, hospitals[1], secure=secure)
        Journal.create(directory, config.to_dict()).close()
        child = in_child(lambda: (kill_at(step), serve(directory, config, sites, credentials)))  # noqa: B023
        child.join()
        assert child.exitcode == -9
        has_begun = bool(load_state(directory).rounds)
        serve(directory, config, sites, credentials)
        assert header(directory.parent) == header(tmp_path)
        assert secure or np.array_equal(model_after(directory, 1), model_after(tmp_path / "run", 1))
        if has_begun:
            break
    assert step > 8


@pytest.mark.parametrize("said", ['{"path": "other.csv"}', "[1]", "{"])
def test_a_model_header_can_only_override_the_standardisation_keys(tmp_path, said):
    write_arrays(tmp_path / "model", Layout((("w", (1,)),)), [np.zeros(1)], metadata={standardisation.HEADER: said})
    with pytest.raises(JournalError, match="in its header is invalid"):
        standardisation.of_model(ArrayFile(tmp_path / "model"))


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"task": {"name": "digits"}}, "the task digits has none"),
        ({"privacy": {"epsilon": 4.0, "mode": "local"}}, "reveal more than"),
        ({"data": {"classes": "found"}, "training": {"class_weights": [1.0, 2.0]}}, "may leave some out"),
        ({"data": {"scale": "every"}}, "data.scale"),
    ],
)
def test_an_invalid_data_table_is_refused(tables, words):
    with pytest.raises(ConfigError, match=words):
        RunConfig.from_dict(RUN | tables)


@pytest.mark.parametrize("shares", [{"age": [0.5]}, {"ward": [0.5, 0.5]}, {"smoker": 0.5}, {"smoker": [2]}])
def test_shares_must_fit_their_column(shares):
    with pytest.raises(ConfigError, match=r"task\.shares"):
        create("tabular", options(FILLED) | {"shares": shares})
