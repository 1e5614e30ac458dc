"""The ``[data]`` table of a site's policy, from the run file to the centre's output."""

import dataclasses
import itertools

import numpy as np
import pandas as pd
import pytest

from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.errors import RunError, TooFewSitesError
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state
from fl.report import data
from fl.runfile import RunConfig
from fl.secagg.storage import load_ledger, save_ledger
from server.commands import data_client
from simulations.engine.secure import secure_federation
from tests.support.policies import COMPARES_COHORTS, closed, compare_cohorts
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import WorkingSites, serve

pytestmark = pytest.mark.guarantee

DEFAULTS = "[data]\n"
TASK = {"name": "tabular", "target": "ill", "classes": ["no", "yes"], "columns": ["age"]}
CAUSES = {"columns": ["cause"], "categories": {"cause": ["heart", "lung", "congenital"]}}
RARE_CLASS = {"target": "cause", "classes": ["heart", "lung", "congenital"]}
UNNAMED_CLASS = {"target": "cause", "classes": ["heart", "lung"], "scale": {"age": [65, 10]}}
PRIVATE = {"privacy": {"epsilon": 1.0, "mode": "local", "spare_rounds": 0}}


class Federation:
    """Four sites with 100 rows each; only site b has a congenital case."""

    def __init__(self, root):
        rng = np.random.default_rng(1)
        self.table = pd.DataFrame({"pid": [f"P{row:03}" for row in range(400)], "age": rng.normal(65, 10, 400)})
        self.table = self.table.assign(ill=rng.choice(["no", "yes"], 400), cause=rng.choice(["heart", "lung"], 400))
        self.table.loc[150, "cause"] = "congenital"
        self.root, self.directories, self._runs = root, {site: root / site for site in "abcd"}, itertools.count()
        for place, directory in enumerate(self.directories.values()):
            directory.mkdir()
            self.table[100 * place : 100 * (place + 1)].to_csv(directory / "t.csv", index=False)
        (root / "keys").mkdir()
        self.credentials, self.secure = secure_federation(root / "keys", list("abcd"))

    def set_policy(self, text):
        """Give all sites the defaults, with these keys and any selection."""
        for site in self.secure.values():
            (site.directory / "policy.toml").write_text(closed(text))

    def run(self, task=None, *, at="abcd", secure=False, site=None, **tables):
        tables = {"run": {"rounds": 1}, "round": {"wait_s": 0.1, "attempts": 1}, **tables}
        config = RunConfig.from_dict(({"secagg": {}} if secure else {}) | tables | {"task": TASK | (task or {})})
        self.sites = WorkingSites(config, {name: self.directories[name] for name in at}, self.secure)
        for name, worker in self.sites.workers.items():
            self.sites.workers[name] = dataclasses.replace(worker, site=dataclasses.replace(worker.site, **site or {}))
        self.journal = self.root / f"run-{next(self._runs)}"
        serve(self.journal, config, self.sites, self.credentials if secure else None)
        return load_state(self.journal)

    def ask(self, task=None, question="statistics", **more):
        self.run(task, measure={"question": question}, **more)
        return answer(self.journal)


@pytest.fixture
def federation(tmp_path):
    return Federation(tmp_path)


@pytest.mark.parametrize("policy", [COMPARES_COHORTS, DEFAULTS], ids=["open", "closed"])
@pytest.mark.parametrize(
    ("task", "more"),
    [
        ({"target": "Ill", "columns": ["Age"]}, {}),
        (
            {"target": "sick", "columns": ["years"]},
            {"site": {"task": SiteTask(rename={"sick": "ill", "years": "age"})}},
        ),
        ({"target": "cause", "classes": ["heart", "lung"], "columns": ["AGE "]}, {}),
        ({"target": "Ill", "columns": ["Age"]}, {"site": {"access": DataAccess(dataset="copy")}}),
    ],
    ids=["case", "alias", "other target", "other dataset name"],
)
def test_other_names_do_not_defeat_the_differencing_check(federation, policy, task, more):
    federation.set_policy(policy)
    federation.ask(secure=True)
    with pytest.raises(TooFewSitesError, match="with one site more or less"):
        federation.ask(task, secure=True, at="abc", **more)
    assert federation.ask(task, secure=True, **more)["rows"] == 400


def test_standardisation_cannot_be_subtracted_from_statistics(federation):
    compare_cohorts(federation.secure.values())
    federation.ask(secure=True)
    with pytest.raises(TooFewSitesError, match="with one site more or less"):
        federation.run({"target": "Ill", "columns": ["Age"]}, secure=True, at="abc", data={"scale": "all"})


def test_another_population_has_its_own_cohorts(federation):
    compare_cohorts(federation.secure.values())
    federation.ask(secure=True)
    assert federation.ask(secure=True, at="abc", site={"access": DataAccess(budget="staff")})["rows"] == 300


@pytest.mark.parametrize(("subject", "is_refused"), [("age", True), ("model year", True), ("model " + "0" * 16, False)])
def test_the_column_entries_of_an_earlier_releases_ledger_stay_effective(federation, subject, is_refused):
    compare_cohorts(federation.secure.values())
    for site in federation.secure.values():
        ledger = load_ledger(site.ledger)
        ledger.together[subject] = [tuple("abcd")]
        save_ledger(site.ledger, ledger)
    if is_refused:
        with pytest.raises(TooFewSitesError, match="with one site more or less"):
            federation.ask({"columns": ["Age"]}, secure=True, at="abc")
    else:
        assert federation.ask(secure=True, at="abc")["rows"] == 300


@pytest.mark.parametrize("secure", [False, True])
def test_a_single_case_is_suppressed_and_the_output_says_so(federation, secure, monkeypatch, capsys):
    assert federation.ask(CAUSES, secure=secure)["columns"][0]["values"]["congenital"] == 1
    federation.set_policy(DEFAULTS)
    found = federation.ask(CAUSES, secure=secure)
    cause, ill = found["columns"]
    assert (cause["values"]["congenital"], cause["other"], cause["missing"]) == (None, None, None)
    assert cause["values"]["heart"] + cause["values"]["lung"] == found["rows"] == 400
    assert ill["values"] == federation.table.ill.value_counts().to_dict()
    assert found["suppressed"] == {"min_cell": 5, "sites": list("abcd")}
    assert "counts below 5 are suppressed" in found["warnings"][0]
    monkeypatch.setattr(data_client, "run_query", lambda *_, **__: found)
    data_client.describe(None, federation.root, None, as_json=False)
    assert ["congenital", "suppressed"] in [line.split() for line in capsys.readouterr().out.splitlines()]
    assert "4 of 4 sites suppress counts below 5" in data.render(found, "causes")


def test_a_numeric_column_with_few_values_is_shown_as_suppressed(federation):
    for directory in federation.directories.values():
        table = pd.read_csv(directory / "t.csv")
        table.assign(crp=table.age[:2]).to_csv(directory / "t.csv", index=False)
    federation.set_policy(DEFAULTS)
    found = federation.ask({"columns": ["age", "crp"]})
    age, crp = found["columns"][:2]
    assert age["mean"] == pytest.approx(federation.table.age.mean())
    assert crp == {"name": "crp", "kind": "number", "count": None, "missing": 400}
    assert "values suppressed, 100 % missing" in data.render(found, "crp")


def test_a_data_check_reports_no_small_number_of_missing_values(federation):
    table = pd.read_csv(path := federation.directories["a"] / "t.csv")
    table.assign(age=table.age[1:]).to_csv(path, index=False)
    assert federation.ask({"missing": "mean"}, "readiness")["ready"]["a"]["missing"] == {"age": 1}
    federation.set_policy(DEFAULTS)
    assert federation.ask({"missing": "mean"}, "readiness")["ready"]["a"] == {"rows": 100, "missing": {}}


@pytest.mark.parametrize("secure", [False, True])
def test_a_suppressed_class_is_kept_but_cannot_get_a_balanced_weight(federation, secure):
    federation.set_policy(DEFAULTS)
    tables = {"data": {"classes": "found", "scale": "all"}, "training": {"class_weights": "balanced", "epochs": 1}}
    with pytest.raises(RunError, match=r"class 2 \(counting from 0\) cannot be counted") as raised:
        federation.run(RARE_CLASS, secure=secure, **tables)
    assert "one weight for each class" in raised.value.hint


def test_no_score_histogram_of_a_run_has_a_small_bin(federation):
    federation.set_policy(DEFAULTS)
    federation.run(evaluation={"metrics": ["auroc"], "sites_every": 1}, training={"epochs": 1})
    counts = [count for reply in federation.sites.seen for count in reply.sums.values()]
    assert min(counts) >= 5


def test_only_the_owners_columns_are_usable(federation):
    federation.set_policy(DEFAULTS + 'columns = ["age", "ill"]\nid_column = "pid"')
    assert federation.ask()["people"] == 400
    with pytest.raises(TooFewSitesError, match="has not allowed the column cause"):
        federation.ask(CAUSES)
    with pytest.raises(TooFewSitesError, match="is the site's id_column"):
        federation.ask({"columns": ["PID"], "categories": {"PID": ["P017"]}})


def test_a_confined_site_describes_no_file_that_the_run_file_names(federation):
    task = {"path": str(federation.directories["a"] / "t.csv")}
    assert federation.ask(task, at="d", site={"data_dir": None})["rows"] == 100
    with pytest.raises(TooFewSitesError, match="has no dataset"):
        federation.ask(task, at="d", site={"data_dir": None, "access": DataAccess(is_confined=True)})


def test_under_differential_privacy_readiness_does_not_depend_on_one_record(federation):
    assert list(federation.ask(UNNAMED_CLASS, "readiness")["without"]) == ["b"]
    federation.set_policy("[privacy]\nrequired = true")
    found = federation.ask(UNNAMED_CLASS, "readiness")
    assert (list(found["ready"]), found["without"]) == (list("abcd"), {})
    assert "does not report invalid or incomplete rows" in found["warnings"][0]
    assert federation.run(UNNAMED_CLASS, **PRIVATE).status == "completed"
    assert not any(reply.failure for reply in federation.sites.seen)


def test_a_private_query_does_not_count_the_values_of_another_column(federation):
    private = {"privacy": PRIVATE["privacy"] | {"protects": "patient"}, "at": "b"}
    assert federation.ask({"group": "cause"}, **private)["rows"] == 3
    federation.set_policy(DEFAULTS + 'id_column = "pid"')
    with pytest.raises(TooFewSitesError, match="has declared pid as id_column"):
        federation.ask({"group": "cause"}, **private)
    assert federation.ask({"group": "pid"}, **private)["rows"] == 100


def test_a_data_check_counts_as_a_query_and_covers_the_query_that_follows(federation):
    federation.set_policy(DEFAULTS + "queries_per_day = 1")
    for _ in range(2):
        assert federation.ask()["rows"] == 400
    assert "daily query limit" in federation.ask(CAUSES, "readiness")["without"]["a"]


def test_an_evaluation_query_about_fewer_rows_than_the_threshold_is_refused(federation):
    federation.run(training={"epochs": 1})
    measure = {"question": "evaluation", "models": [str(model_path(federation.journal, 1))], "metrics": ["accuracy"]}
    federation.set_policy(DEFAULTS + "min_cell = 50")
    with pytest.raises(TooFewSitesError, match=r"data\.min_cell = 50"):
        federation.run(measure=measure)
