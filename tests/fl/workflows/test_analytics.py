"""Federated analytics: results equal those of the joined table, and reveal nothing about a single site."""

import dataclasses
import json
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

from fl.arrays import ArrayFile
from fl.errors import TooFewSitesError
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state, read
from fl.protocol.contributors import TOKEN
from fl.protocol.port import Failure, Reply
from fl.report import data
from fl.report.facts.gather import gather
from fl.secagg import profiles
from fl.secagg.receipt import verify_receipt
from fl.secagg.roster import read_roster
from fl.tasks.trainer.loop import evaluate
from fl.workflows.analytics import RECEIPT
from tests.support.policies import compare_cohorts, opened
from tests.support.rounds.hospitals import TASK, answer, table, write_tables
from tests.support.rounds.working import measuring, serve


@pytest.fixture
def hospitals(tmp_path):
    return partial(write_tables, tmp_path)


def tables(question: str) -> dict[str, object]:
    return {"run": {"name": "ask"}, "task": TASK, "measure": {"question": question}, "round": {"wait_s": 0.5}}


@pytest.mark.parametrize("secure", [False, True])
def test_statistics_equal_those_of_the_joined_table(tmp_path, hospitals, secure):
    found, directories = hospitals(400, 30, 1500)
    config, sites, credentials = measuring(tmp_path, tables("statistics"), directories, secure=secure)
    assert serve(tmp_path / "run", config, sites, credentials).status == "completed"
    said, joined = answer(tmp_path / "run"), pd.concat(found)
    columns = {column["name"]: column for column in said["columns"]}
    assert said["rows"] == len(joined)
    assert said["people"] == joined["patient"].nunique()
    assert said["sites"] == ["site-1", "site-2", "site-3"]
    for name in ("age", "crp"):
        column, values = columns[name], joined[name].dropna()
        assert (column["count"], column["missing"]) == (len(values), len(joined) - len(values))
        assert column["mean"] == pytest.approx(values.mean(), rel=1e-6)
        assert column["deviation"] == pytest.approx(values.std(), rel=1e-6)
        for share, value in column["quantiles"].items():
            assert value == pytest.approx(values.quantile(float(share)), rel=0.0151)
        assert sum(number for _, _, number in column["histogram"]) == len(values)
    assert columns["ward"]["values"] == {name: int((joined.ward == name).sum()) for name in ("surgery", "medicine")}
    assert columns["ward"]["other"] == (joined.ward == "maternity").sum()
    assert columns["urgent"]["values"]["yes"] == (joined.urgent == "yes").sum()
    assert columns["smoker"]["values"]["no"] == (joined.smoker == "no").sum()
    assert abs(pd.Timestamp(columns["admitted"]["mean"]) - joined.admitted.mean()) < pd.Timedelta(days=1)


def test_the_masked_answer_is_all_that_the_server_learns(tmp_path, hospitals):
    _, directories = hospitals(400, 30, 1500)
    config, sites, credentials = measuring(tmp_path, tables("statistics"), directories, secure=True)
    serve(tmp_path / "run", config, sites, credentials)
    for reply in sites.seen:
        assert (reply.arrays, reply.metrics, reply.sums, reply.num_examples) == (None, {}, {}, 0)
        assert reply.report.keys() <= {"columns", "unreadable", "refused", TOKEN}
    vectors = [np.asarray(reply.vector) for reply in sites.seen if reply.vector is not None]
    assert len(vectors) == 3
    for vector in vectors:  # counts of a table are mostly 0; masked, no value is more frequent than others
        assert len(np.unique(vector)) > 0.99 * len(vector)


@pytest.mark.parametrize(("attempts", "needed"), [(3, 2), (1, 1)])
def test_a_large_cohort_allows_for_few_dropouts_first_if_it_can_try_again(
    tmp_path, hospitals, monkeypatch, attempts, needed
):
    ring = dataclasses.replace(profiles.profile_named("standard"), sparse_above=12, graph_bits=1)
    monkeypatch.setitem(profiles.PROFILES, "standard", ring)
    asks = tables("statistics") | {"round": {"attempts": attempts}}
    config, sites, credentials = measuring(tmp_path, asks, hospitals(*[10] * 13)[1], secure=True)
    worker = sites.workers["site-2"]

    class Lost:
        def answer(self, request, *rest):
            if request.stage != "mask":
                return worker.answer(request, *rest)
            return Reply(site="site-2", request=request, failure=Failure(code="site_lost", reason="is away"))

    sites.workers["site-2"] = Lost()
    serve(tmp_path / "run", config, sites, credentials)
    said = answer(tmp_path / "run")
    assert (said["rows"], list(said["without"])) == (120, ["site-2"])
    assert gather(tmp_path / "run").condition.label == "completed without site-2"
    assert sites.seen[-1].request.attempt == needed


def test_two_sites_are_too_few_for_a_masked_query_and_there_is_no_unmasked_fallback(tmp_path, hospitals):
    _, directories = hospitals(50, 60)
    config, sites, credentials = measuring(tmp_path, tables("statistics"), directories, secure=True)
    with pytest.raises(TooFewSitesError, match="2 sites can take part, but secure aggregation needs 3"):
        serve(tmp_path / "run", config, sites, credentials)
    assert all(reply.arrays is None for reply in sites.seen)
    assert load_state(tmp_path / "run").status == "failed"


def test_a_site_reports_its_tables_problems_in_terms_of_the_run_file(tmp_path, hospitals):
    found, directories = hospitals(40, 40, 40)
    found[0].rename(columns={"crp": "c_reactive", "age": "years"}).to_csv(directories["site-1"] / "patients.csv")
    found[1].assign(age="thirty").fillna(1).to_csv(directories["site-2"] / "patients.csv")
    found[2].fillna(1).to_csv(directories["site-3"] / "patients.csv")
    config, sites, _ = measuring(tmp_path, tables("readiness"), directories)
    serve(tmp_path / "run", config, sites)
    said = answer(tmp_path / "run")
    assert said["without"]["site-1"] == "there is no column age, crp"
    assert said["without"]["site-2"].partition(";")[0] == "column age holds a non-numeric value in row 1"
    assert said["ready"] == {"site-3": {"rows": 40, "people": found[2].patient.nunique(), "missing": {}}}
    assert "thirty" not in (tmp_path / "run" / "events.jsonl").read_text() + json.dumps(said)


def test_a_requested_site_that_is_offline_is_named(tmp_path, hospitals):
    _, directories = hospitals(40, 50, 60)
    config, sites, _ = measuring(tmp_path, tables("statistics"), directories)
    said = ask(tmp_path / "run", config, sites, None, of="site-1 site-3 site-7")
    assert (said["rows"], said["without"]) == (100, {"site-7": "is not online"})


def test_a_resumed_run_does_not_repeat_a_finished_query(tmp_path, hospitals):
    _, directories = hospitals(40, 40)
    config, sites, _ = measuring(tmp_path, tables("statistics"), directories)
    serve(tmp_path / "run", config, sites)
    lines = (tmp_path / "run" / "events.jsonl").read_text().splitlines(keepends=True)
    (tmp_path / "run" / "events.jsonl").write_text("".join(lines[:-1]))  # killed before its last event
    sites.seen.clear()
    assert serve(tmp_path / "run", config, sites).status == "completed"
    assert not sites.seen
    assert sum(isinstance(record.event, events.Measured) for record in read(tmp_path / "run")) == 1


def test_a_cohort_is_sampled_and_there_is_no_result_below_the_quorum(tmp_path, hospitals):
    _, directories = hospitals(40, 40, 40, 40)
    asks = tables("statistics") | {"measure": {"question": "statistics", "cohort": 0.5, "quorum": 1.0}}
    config, sites, _ = measuring(tmp_path, asks, directories)
    drawn = ask(tmp_path / "run", config, sites, None)["sites"]
    assert len(drawn) == 2
    assert {reply.site for reply in sites.seen} == {*drawn}
    (directories[drawn[0]] / "patients.csv").unlink()
    sites.seen.clear()
    with pytest.raises(TooFewSitesError, match=f"1 of 2 needed sites can answer; {drawn[0]}"):
        serve(tmp_path / "again", config, sites)
    assert all(reply.arrays is None for reply in sites.seen)


def test_columns_in_another_order_and_a_site_with_one_row_are_counted_like_any(tmp_path, hospitals):
    found, directories = hospitals(40, 1, 40)
    found[0].iloc[:, ::-1].to_csv(directories["site-1"] / "patients.csv", index=False)
    config, sites, _ = measuring(tmp_path, tables("statistics"), directories)
    said = ask(tmp_path / "run", config, sites, None)
    assert (said["rows"], said["columns"][0]["mean"]) == (81, pytest.approx(pd.concat(found).age.mean()))


def test_the_page_has_a_bar_for_each_bin_and_names_as_text(tmp_path, hospitals):
    found, directories = hospitals(60, 70)
    for one, directory in zip(found, directories.values(), strict=True):
        one.assign(crp=np.nan, **{"<b>one": 1}).to_csv(directory / "patients.csv", index=False)
    task = TASK | {"columns": [*TASK["columns"], "<b>one"]}
    config, sites, _ = measuring(tmp_path, tables("statistics") | {"task": task}, directories)
    page = data.render(ask(tmp_path / "run", config, sites, None, of="site-1 site-2 oslo"), "ask")
    assert page.count('<path class="bars') == 10 + 0 + 3 + 10 + 2 + 1 + 2
    assert "<h2>&lt;b&gt;one</h2>" in page
    assert "0 values, 100 % missing" in page
    assert "<h3>oslo</h3><p>is not online" in page


# ---- what owners allow ----


def allow(sites, name: str, text: str) -> None:
    """Write an owner's policy."""
    (sites.workers[name].secure.directory / "policy.toml").write_text(opened(f"[data]\n{text}\n"))


def ask(directory: Path, config, sites, credentials, *, of: str = "") -> dict:
    """A separate run with the same query, on some or all sites."""
    chosen = dataclasses.replace(config.round, sites=tuple(of.split()), attempts=1)
    serve(directory, dataclasses.replace(config, round=chosen), sites, credentials)
    return answer(directory)


def test_a_site_with_too_few_rows_refuses_without_revealing_the_number(tmp_path, hospitals):
    _, directories = hospitals(400, 17, 300, 60)
    config, sites, credentials = measuring(tmp_path, tables("statistics"), directories, secure=True)
    allow(sites, "site-2", "min_rows = 20")
    said = ask(tmp_path / "run", config, sites, credentials)
    assert said["without"] == {"site-2": "the site has fewer rows than its policy requires (data.min_rows = 20)"}
    assert said["rows"] == 760


def test_an_owner_can_require_secure_aggregation_for_queries(tmp_path, hospitals):
    _, directories = hospitals(40, 50, 60)
    config, sites, credentials = measuring(tmp_path, tables("statistics"), directories, secure=True)
    allow(sites, "site-3", "secagg_only = true")
    assert ask(tmp_path / "masked", config, sites, credentials)["rows"] == 150
    in_clear = ask(tmp_path / "clear", dataclasses.replace(config, secagg=None), sites, None)
    assert in_clear["rows"] == 90
    assert in_clear["without"]["site-3"].startswith("the site's policy sets data.secagg_only")


def test_a_repeated_query_is_free_and_a_different_one_counts(tmp_path, hospitals):
    _, directories = hospitals(40, 50, 60)
    config, sites, credentials = measuring(tmp_path, tables("statistics"), directories, secure=True)
    for name in directories:
        allow(sites, name, "questions_per_day = 1")
    for run in ("one", "again"):
        assert ask(tmp_path / run, config, sites, credentials)["rows"] == 150
    table(41, 1).to_csv(directories["site-1"] / "patients.csv", index=False)  # other data: another answer
    with pytest.raises(TooFewSitesError, match=r"daily query limit is reached \(data.queries_per_day = 1\)"):
        ask(tmp_path / "changed", config, sites, credentials)


def test_sites_refuse_a_sum_that_differs_by_one_of_them_from_an_earlier_run(tmp_path, hospitals):
    _, directories = hospitals(40, 50, 60, 70, 80)
    config, sites, credentials = measuring(tmp_path, tables("statistics"), directories, secure=True)
    compare_cohorts(worker.secure for worker in sites.workers.values())
    assert ask(tmp_path / "four", config, sites, credentials, of="site-1 site-2 site-3 site-4")["rows"] == 220
    for one_off in ("site-1 site-2 site-3", "site-1 site-2 site-3 site-4 site-5"):
        with pytest.raises(TooFewSitesError):
            ask(tmp_path / one_off.replace(" ", ""), config, sites, credentials, of=one_off)
    lines = (tmp_path / "site-1site-2site-3" / "events.jsonl").read_text()
    assert "was already queried with one site more or less" in lines
    assert ask(tmp_path / "again", config, sites, credentials, of="site-1 site-2 site-3 site-4")["rows"] == 220


# ---- models ----

TRAINED = {
    "run": {"name": "train", "rounds": 2},
    "task": {**TASK, "missing": "mean", "hidden": []},
    "training": {"epochs": 1, "learning_rate": 0.1},
    "evaluation": {"sites_every": 1, "metrics": ["auroc"]},
}


def trained(directory: Path, directories: dict[str, Path], *, secure: bool):
    config, sites, credentials = measuring(directory, TRAINED, directories, secure=secure)
    return config, sites, credentials, serve(directory / "trained", config, sites, credentials)


def test_the_last_round_of_a_secure_run_is_evaluated_at_the_sites(tmp_path, hospitals):
    _, directories = hospitals(200, 90, 150)
    (tmp_path / "secure").mkdir()
    config, sites, _, state = trained(tmp_path / "secure", directories, secure=True)
    found = state.rounds[2].evaluated["sites"]
    task, training = sites.workers["site-1"].task, config.training
    with ArrayFile(model_path(tmp_path / "secure" / "trained", 2)) as file:
        whole = torch.utils.data.ConcatDataset([task.evaluation_data(worker.site) for worker in sites.workers.values()])
        expected = evaluate(task, file.arrays(), whole, training)
    assert (found.num_examples, found.sites) == (expected.num_examples, 3)
    assert found.metrics == {name: pytest.approx(value, rel=1e-5) for name, value in expected.metrics.items()}


def test_masked_and_unmasked_evaluation_agree(tmp_path, hospitals):
    _, directories = hospitals(200, 90, 150)
    config, sites, _, state = trained(tmp_path, directories, secure=False)
    files = [str(model_path(tmp_path / "trained", number)) for number in (1, 2)]
    asks = {"measure": {"question": "evaluation", "models": files}, "evaluation": TRAINED["evaluation"]}
    said = {}
    for secure in (False, True):
        directory = tmp_path / f"secure-{secure}"
        directory.mkdir()
        config, sites, credentials = measuring(directory, {**TRAINED, **asks}, directories, secure=secure)
        said[secure] = ask(directory / "run", config, sites, credentials)["models"]
    last = state.rounds[2].evaluated["sites"]
    assert said[False][1]["metrics"] == {name: pytest.approx(value, rel=1e-6) for name, value in last.metrics.items()}
    assert said[False][0]["metrics"] != said[False][1]["metrics"]
    for clear, masked in zip(said[False], said[True], strict=True):
        assert masked == clear | {"sites": {}}
    of_one = state.rounds[2].evaluation.landed["site-2"]
    assert said[False][1]["sites"]["site-2"]["metrics"]["loss"] == pytest.approx(of_one.metrics["loss"], rel=1e-6)


def test_an_owner_who_counts_people_still_lets_models_be_evaluated(tmp_path, hospitals):
    _, directories = hospitals(200, 90, 150)
    _, sites, _, _ = trained(tmp_path, directories, secure=False)
    files = [str(model_path(tmp_path / "trained", 2))]
    asks = {**TRAINED, "measure": {"question": "evaluation", "models": files}}
    (tmp_path / "masked").mkdir()
    config, sites, credentials = measuring(tmp_path / "masked", asks, directories, secure=True)
    for name in directories:
        allow(sites, name, "min_people = 2\nmin_rows = 5")  # of each evaluation set
    assert len(ask(tmp_path / "masked" / "run", config, sites, credentials)["sites"]) == 3


def test_two_models_are_compared_at_the_same_sites_when_one_is_lost_in_between(tmp_path, hospitals):
    _, directories = hospitals(60, 90, 70)
    trained(tmp_path, directories, secure=False)
    files = [str(model_path(tmp_path / "trained", number)) for number in (1, 2)]
    asks = TRAINED | {"measure": {"question": "evaluation", "models": files}}
    config, sites, _ = measuring(tmp_path, asks, directories)
    send = sites.ask

    def lose_a_table(names, request, model):
        if model and str(model.path) == files[1]:
            (directories["site-2"] / "patients.csv").unlink(missing_ok=True)
        send(names, request, model)

    sites.ask = lose_a_table
    said = ask(tmp_path / "run", config, sites, None)
    assert [list(model["sites"]) for model in said["models"]] == [["site-1", "site-3"]] * 2


# ---- votes ----


@pytest.fixture
def voters(tmp_path, hospitals):
    """Owners whose thresholds are just met, just missed, absent, and on a metric that the model lacks."""
    _, directories = hospitals(100, 90, 80, 70)
    there = trained(tmp_path, directories, secure=False)[3].rounds[2].evaluation.landed
    asks = TRAINED | {"measure": {"question": "vote", "models": [str(model_path(tmp_path / "trained", 2))]}}
    config, sites, credentials = measuring(tmp_path, asks, directories, secure=True)
    allow(sites, "site-1", f"[vote]\nloss.at_most = {there['site-1'].metrics['loss'] + 1e-4}\nf1.at_least = 0")
    allow(sites, "site-2", f"[vote]\nloss.at_most = {there['site-2'].metrics['loss'] - 1e-4}")
    allow(sites, "site-4", "[vote]\nrmse.at_most = 100")
    return config, sites, credentials


def test_an_unmasked_vote_reveals_only_yes_or_no(tmp_path, voters):
    config, sites, _ = voters
    said = ask(tmp_path / "run", dataclasses.replace(config, secagg=None), sites, None)
    assert said["votes"] == {"site-1": True, "site-2": False, "site-3": True, "site-4": False}
    assert [reply.arrays["vote"].sum() for reply in sites.seen if reply.arrays] == [1, 0, 1, 0]
    assert not any(reply.report or reply.metrics or reply.num_examples for reply in sites.seen)


def test_a_masked_vote_reveals_the_count_and_leaves_a_receipt(tmp_path, voters):
    config, sites, credentials = voters
    said = ask(tmp_path / "run", config, sites, credentials)
    assert (said["yes"], said["votes"]) == (2, {})
    assert not any(reply.arrays for reply in sites.seen)
    roster = read_roster(credentials.roster, authority=credentials.authority)
    receipt = verify_receipt((tmp_path / "run" / RECEIPT).read_bytes(), roster, credentials.roster)
    assert list(receipt.survivors) == said["sites"]
    compare_cohorts(worker.secure for worker in sites.workers.values())
    with pytest.raises(TooFewSitesError, match="with one site more or less"):
        ask(tmp_path / "without one", config, sites, credentials, of="site-1 site-2 site-3")


def test_a_site_has_one_vote(tmp_path, voters):
    config, sites, _ = voters
    replies = sites.replies

    def with_three_votes(timeout_s):
        for reply in replies(timeout_s):
            is_changed = reply.site == "site-3" and reply.arrays
            yield dataclasses.replace(reply, arrays={"vote": 3 * reply.arrays["vote"]}) if is_changed else reply

    sites.replies = with_three_votes
    said = ask(tmp_path / "run", dataclasses.replace(config, secagg=None), sites, None)
    assert (said["yes"], said["without"]) == (1, {"site-3": "sent an impossible answer"})
