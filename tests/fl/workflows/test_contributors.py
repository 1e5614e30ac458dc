"""A masked figure needs three contributors. With fewer, the centre unmasks only random numbers."""

import copy
import json
import math

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import recall_score

import fl
from fl.errors import RunError
from fl.journal.event_log import load_state
from fl.protocol.contributors import FEW_SITES, TOKEN
from fl.protocol.operations import ANALYSIS, QUESTION, opening_of
from fl.protocol.port import Failure, Reply
from fl.queries.limbs import BITS
from fl.secagg.aggregator import AggregatorSession
from fl.workflows.analytics import RESULT
from tests.support.evidence import LISTED_HOLDOUT, TASK, Federation, table
from tests.support.rounds.killed import Killed

pytestmark = pytest.mark.guarantee

SCALED = TASK | {"scale": {"age": [60, 10], "crp": [20, 5]}}
RANDOM = 2**40
"""No count of the side vector is as large, and a random word is almost certainly larger."""


@pytest.fixture
def unmasked(monkeypatch):
    """Every sum as the centre has unmasked it."""
    sums = []
    result = AggregatorSession.result

    def record(session):
        sums.append(copy.deepcopy(result(session)))
        return result(session)

    monkeypatch.setattr(AggregatorSession, "result", record)
    return sums


def with_cases(frame, num_cases, part="test"):
    """Return the table with this many ill rows in one of its sets."""
    frame = frame.copy()
    rows = frame.index[frame["set"] == part]
    frame.loc[rows, "ill"] = np.where(np.arange(len(rows)) < num_cases, "yes", "no")
    return frame


def with_test_rows(frame, num_rows):
    return frame.drop(frame.index[frame["set"] == "test"][num_rows:])


def training(folder, frames, rounds=3, **tables):
    tables = {"evaluation": {"metrics": ["auroc", "sensitivity"]}, "task": SCALED, "data": None} | tables
    frames = {f"site-{number}": frame for number, frame in enumerate(frames, 1)}
    tables |= {"run": {"rounds": rounds}, "journal": {"keep_models": rounds}}
    federation = Federation(folder, frames, secagg={}, baseline=None, **tables)
    for site in frames:
        federation.set_policy(site, LISTED_HOLDOUT)
    return federation


def one_of_four_withholds(folder, **tables):
    return training(folder, [table(1), table(2), table(3), with_cases(table(4), 2)], **tables)


def sensitivity(federation, number, sites):
    rows = pd.concat(federation.frames[f"site-{site}"] for site in sites).query("set == 'test'")
    model = federation.model(number)
    logits = ((rows[["age", "crp"]] - [60, 20]) / [10, 5]).to_numpy() @ model["0.weight"].T + model["0.bias"]
    return recall_score(rows["ill"] == "yes", logits.argmax(1) == 1)


def masked(federation, site="site-1"):
    return [reply for reply in federation.sites.seen if reply.site == site and reply.request.stage == "mask"]


def positives_in(sums):
    return [total.side.totals["#there1"] for total in sums if "#there1" in total.side.totals]


@pytest.mark.parametrize("num_cases", [2, 0], ids=["withheld", "no case"])
def test_the_metrics_of_one_sites_cases_are_absent_and_the_centre_never_has_their_sums(tmp_path, unmasked, num_cases):
    federation = training(tmp_path, [table(1), with_cases(table(2), num_cases), with_cases(table(3), num_cases)])
    state = federation.run()
    assert state.committed_rounds == 3
    assert any("three sites with enough test examples of each class" in warning for warning in state.warnings)
    for number in (1, 2, 3):
        evaluated = state.round(number).evaluated["sites"]
        assert {evaluated.undefined[name] for name in ("auroc", "sensitivity")} == {FEW_SITES}
        assert math.isnan(evaluated.metrics["auroc"])
        assert (evaluated.num_examples, evaluated.tables or None) == (270, None)
        assert 0 < evaluated.metrics["loss"] < 5
    assert [abs(count) > RANDOM for count in positives_in(unmasked)] == [True, True]
    assert np.mean(np.abs(unmasked[-1].integers_P) > 3 << BITS) > 0.7  # the last evaluation is mostly histograms


def test_a_sum_to_which_all_contribute_needs_no_other(tmp_path):
    federation = training(tmp_path, [table(1), table(2), table(3)])
    state = federation.run()
    requests = [reply.release.request for reply in masked(federation)]
    assert requests[-4:] == ["train", "train", "train", "query evaluation"]
    assert not any(opening_of(reply.request) for reply in federation.sites.seen)
    assert state.round(2).evaluated["sites"].metrics["sensitivity"] == sensitivity(federation, 2, (1, 2, 3))


def test_three_of_four_contributors_are_counted_once_and_their_metric_is_exact(tmp_path):
    federation = one_of_four_withholds(tmp_path, rounds=5)
    state = federation.run()
    for number in range(1, 6):
        found = state.round(number).evaluated["sites"].metrics["sensitivity"]
        assert found == sensitivity(federation, number, (1, 2, 3))
    assert [reply.request.round for reply in masked(federation)][-7:] == [0, 0, 3, 4, 5, 0, 0]
    tokens = [reply.report[TOKEN] for site in federation.frames for reply in masked(federation, site)[-3:-2]]
    assert len(set(map(len, tokens))) == 1


def test_the_rows_and_the_loss_of_one_site_are_absent_and_training_continues(tmp_path, unmasked):
    frames = [table(1), with_test_rows(table(2), 4), with_test_rows(table(3), 4)]
    state = training(tmp_path, frames, evaluation={"metrics": ["auroc"], "best_by": "loss"}).run()
    assert (state.status, state.committed_rounds) == ("completed", 3)
    evaluated = state.round(1).evaluated["sites"]
    assert (evaluated.num_examples, evaluated.undefined) == (0, dict.fromkeys(["accuracy", "loss", "auroc"], FEW_SITES))
    rows = [total.side.totals["#evaluation rows"] for total in unmasked if "#evaluation rows" in total.side.totals]
    assert [abs(count) > RANDOM for count in rows] == [True, True]


def test_a_fourth_site_with_too_few_rows_costs_no_evaluation(tmp_path):
    federation = training(tmp_path, [table(1), table(2), table(3), with_test_rows(table(4), 4)])
    state = federation.run()
    for number in (1, 2, 3):
        evaluated = state.round(number).evaluated["sites"]
        assert evaluated.num_examples == 270
        assert evaluated.metrics["sensitivity"] == sensitivity(federation, number, (1, 2, 3))


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_counted_site_whose_data_changes_conceals_the_opened_part(tmp_path, unmasked, is_resumed):
    federation = one_of_four_withholds(tmp_path, rounds=5)

    def change_data(reply):
        if (reply.request.round, reply.request.stage, reply.site) == (4, "advertise", "site-1"):
            with_cases(table(3), 2).to_csv(federation.directories["site-3"] / "patients.csv", index=False)
            unmasked.clear()
            if is_resumed:
                raise Killed
        return reply

    federation.sites.alter = change_data
    if is_resumed:
        with pytest.raises(Killed):
            federation.run()
        federation.restart()
    state = federation.run()
    assert state.round(2).evaluated["sites"].metrics["sensitivity"] == sensitivity(federation, 2, (1, 2, 3))
    assert [state.round(number).evaluated["sites"].undefined["sensitivity"] for number in (3, 4, 5)] == [FEW_SITES] * 3
    assert [abs(count) > RANDOM for count in positives_in(unmasked)] == [True, True]


def test_an_opened_part_is_not_unmasked_after_a_dropout_and_the_round_is_repeated_for_free(tmp_path, unmasked):
    federation = one_of_four_withholds(tmp_path, rounds=4, round={"min_online": 1, "quorum": 3, "attempts": 1})

    def drop_out(reply):
        if (reply.request.round, reply.request.stage, reply.site) != (3, "mask", "site-2"):
            return reply
        return Reply(site=reply.site, request=reply.request, failure=Failure(code="task_crashed", reason="killed"))

    federation.sites.alter = drop_out
    state = federation.run()
    assert (len(state.round(3).opened), len(state.round(3).sum.survivors)) == (2, 3)
    assert state.round(2).evaluated["sites"].undefined["sensitivity"] == FEW_SITES
    of_three = [total for total in unmasked if len(total.survivors) == 3]
    assert [abs(count) > RANDOM for count in positives_in(of_three)] == [True]
    assert state.round(3).evaluated["sites"].metrics["sensitivity"] == sensitivity(federation, 3, (1, 2, 3))


def balanced(folder, num_sites):
    """Return a run of four sites, of which this many have training cases."""
    frames = [table(number) if number <= num_sites else with_cases(table(number), 0, "train") for number in range(1, 5)]
    return training(folder, frames, rounds=1, training={"class_weights": "balanced"})


@pytest.mark.parametrize("has_dropout", [False, True])
def test_a_class_that_three_sites_have_is_counted(tmp_path, has_dropout):
    federation = balanced(tmp_path, 3)
    dropouts = ["site-4"] if has_dropout else []

    def drop_out_once(reply):
        if not (reply.site in dropouts and reply.request.stage == "mask" and opening_of(reply.request)):
            return reply
        dropouts.clear()
        return Reply(site=reply.site, request=reply.request, failure=Failure(code="task_crashed", reason="killed"))

    federation.sites.alter = drop_out_once
    expected = pd.concat(federation.frames.values()).query("set == 'train'")["ill"].value_counts()
    assert federation.run().classes.counts == (expected["no"], expected["yes"])
    assert not dropouts


def test_a_run_does_not_train_without_the_balanced_weights_that_it_asks_for(tmp_path):
    federation = balanced(tmp_path, 2)
    with pytest.raises(RunError, match=f"a class cannot be counted: {FEW_SITES}") as raised:
        federation.run()
    assert "one weight for each class" in raised.value.hint
    assert not load_state(federation.journal).rounds


SCRIPT = """\
import sys
import numpy as np
from fedfleet_script import report, rounds

values = np.load(sys.argv[1] + "/values.npy")
model = {"mean": np.zeros(1)}
for epoch in rounds(model, examples=len(values)):
    model["mean"] += 0.1
    report(loss=1.0)
    if values[0] < 1:
        report(rare=values.mean())
    if values[0] < 3:
        report(common=values.mean())
"""


def test_a_training_metric_that_only_some_sites_report(tmp_path):
    for site in range(4):
        (tmp_path / f"sites/s{site}").mkdir(parents=True)
        np.save(tmp_path / f"sites/s{site}/values.npy", np.full(20, float(site)))
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "run.toml").write_text(
        'task = { name = "train.py", arguments = "{data}" }\npopulation.data = "sites"\n'
    )
    fl.simulate(tmp_path / "run.toml", tmp_path / "run", overrides={"secagg": {}, "run.rounds": 2})
    state = load_state(tmp_path / "run")
    assert state.round(1).committed.metrics == {"loss": 1}
    assert state.round(2).committed.metrics == {"loss": 1, "common": 1}
    assert f"the training rare is left out of some rounds: {FEW_SITES}" in state.warnings


def querying(folder, frames, **tables):
    """Return a run without rounds at sites with the open policy."""
    unused = dict.fromkeys(["run", "data", "holdout", "training", "evaluation", "baseline"])
    frames = {f"site-{number}": frame for number, frame in enumerate(frames, 1)}
    return Federation(folder, frames, secagg={}, **unused | tables)


def result_of(federation):
    federation.run()
    return json.loads((federation.journal / RESULT).read_text())


@pytest.mark.parametrize("num_sites", [0, 1, 3])
def test_the_statistics_of_a_column_need_three_sites_with_values(tmp_path, num_sites):
    frames = [table(number) if number <= num_sites else table(number).assign(crp=np.nan) for number in range(1, 5)]
    task = TASK | {"missing": "mean"}
    age, crp, _ = result_of(querying(tmp_path, frames, task=task, measure={"question": "statistics"}))["columns"]
    pooled = pd.concat(frames)
    assert age["mean"] == pytest.approx(pooled["age"].mean())
    if num_sites == 1:
        assert crp == {"name": "crp", "kind": "number", "count": None, "missing": None, "absent": FEW_SITES}
    else:
        assert (crp["count"], crp["missing"]) == (pooled["crp"].count(), pooled["crp"].isna().sum())
        assert crp.get("mean", math.nan) == pytest.approx(pooled["crp"].mean(), nan_ok=True)


def test_a_training_does_not_scale_by_one_sites_column(tmp_path):
    frames = [table(1), table(2).assign(crp=np.nan), table(3).assign(crp=np.nan)]
    task = TASK | {"missing": "mean"}
    with pytest.raises(RunError, match="column crp has no statistics") as caught:
        training(tmp_path / "own", frames, rounds=1, task=task, data={"scale": "all"}).run()
    assert caught.value.key == "task.scale"
    task |= {"scale": {"crp": [5.0, 2.0]}}
    state = training(tmp_path / "written", frames, rounds=1, task=task, data={"scale": "all"}).run()
    scale = state.measured.agreed["scale"]
    assert (state.committed_rounds, sorted(scale), scale["crp"]) == (1, ["age", "crp"], [5, 2])
    assert "no statistics" not in str(state.warnings)


LINEAR = {"name": "glm", "family": "gaussian", "target": "age", "columns": ["crp"]}
IN_WARD_B = LINEAR | {"categories": {"ward": ["a", "b"]}, "filter": ['ward == "b"']}


def with_wards(*wards):
    """Return tables in which every second row is of the site's own ward, and the others of ward a."""
    return [table(number).assign(ward=["a", ward] * 90) for number, ward in enumerate(wards, 1)]


def slope_in(result):
    return next(row["coefficient"] for row in result["tables"]["coefficients"] if row["term"] == "crp")


def test_an_analysis_of_one_sites_rows_has_no_estimates(tmp_path, unmasked):
    federation = querying(tmp_path, with_wards(*"baa"), task=IN_WARD_B, analysis={})
    with pytest.raises(RunError, match=f"the analysis has no estimates: {FEW_SITES}"):
        federation.run()
    (total,) = unmasked
    assert np.mean(np.abs(total.integers_P[:-2]) > 2**24) > 0.9
    assert total.integers_P[-2:].tolist() == [2, 1]


def test_an_analysis_of_three_of_four_sites_rows_needs_one_more_sum(tmp_path):
    frames = with_wards(*"bbba")
    federation = querying(tmp_path, frames, task=IN_WARD_B, analysis={})
    result = result_of(federation)
    rows = pd.concat(frames).query("ward == 'b'")
    assert slope_in(result) == pytest.approx(np.polyfit(rows["crp"], rows["age"], 1)[0])
    queries = [reply.request.options[QUESTION] for reply in masked(federation)]
    assert [it["number"] for it in queries if it["kind"] == ANALYSIS] == [1, *range(1, result["sums"] + 1)]


def test_a_study_leaves_out_the_parts_and_all_levels_of_the_subgroups_that_one_site_has(tmp_path):
    analyses = [
        LINEAR | {"id": "everyone", "treatment": "crp", "subgroups": ["ward", "ill"]},
        LINEAR | {"id": "ward_b", "filter": ['ward == "b"']},
    ]
    task = {"name": "study", "categories": {"ward": ["a", "b"]}, "yes_no": ["ill"], "group": "", "analyses": analyses}
    frames = with_wards(*"baa")
    result = result_of(querying(tmp_path, frames, task=task, analysis={}))
    (part,) = result["parts"]
    rows = pd.concat(frames)
    assert slope_in(part) == pytest.approx(np.polyfit(rows["crp"], rows["age"], 1)[0])
    counts = {(row["subgroup"], row["level"]): row["rows"] for row in part["tables"]["subgroups"] if row["subgroup"]}
    by_outcome = {("ill", level): count for level, count in rows["ill"].value_counts().items()}
    assert counts == {("ward", "a"): None, ("ward", "b"): None, **by_outcome}
    assert f"the analysis ward_b has no estimates: {FEW_SITES}" in result["warnings"]
    assert f"in everyone, a subgroup by ward has no estimates: {FEW_SITES}" in result["warnings"]
