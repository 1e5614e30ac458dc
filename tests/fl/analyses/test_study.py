"""A study gives the results of its analyses, on one version of the data and under every rule of the owner."""

import signal

import numpy as np
import pytest

from edge.owner.admission import admit
from edge.owner.approvals import decisions, people_counts, store
from fl.analyses import FitOptions
from fl.data.access import DataAccess
from fl.errors import ConfigError, NotNowError, RunError
from fl.journal.event_log import load_state
from fl.policy.loader import Policy
from fl.policy.templates import PRESETS
from fl.protocol.operations import CheckData, RunQuery
from fl.runfile import RunConfig, options
from fl.tasks import registry
from fl.tasks.interface.site import Site
from fl.tasks.interface.training import TrainingConfig
from fl.worker.secagg import SecureSite
from fl.worker.worker import Worker
from fl.workflows.analysis import FitAnalysis, _FitStudy
from tests.support import r_references
from tests.support.approvals import a_home, a_request
from tests.support.policies import merged, opened
from tests.support.rounds import fits
from tests.support.rounds.hospitals import answer
from tests.support.rounds.killed import in_child
from tests.support.rounds.working import WorkingSites, serve

COX = {"id": "risk", "name": "cox", "formula": "Surv(time, died) ~ treated + age"}
SUBGROUPS = COX | {"treatment": "treated", "subgroups": ["stage", "bmi >= 27"]}
STAGES = {"categories": {"stage": ["I", "II", "III"]}}
LINEAR = {"id": "line", "name": "glm", "family": "gaussian", "target": "pressure", "columns": ["age"]}
CURVE = {"id": "curve", "name": "kaplan_meier", "time": "time", "event": "died", "step": 10, "until": 50}


def study(*analyses, **shared):
    return {"name": "study", "analyses": list(analyses), **shared}


@pytest.fixture
def data(tmp_path):
    directories = {f"site-{number}": tmp_path / f"site-{number}" for number in range(4)}
    for number, directory in enumerate(directories.values()):
        directory.mkdir()
        r_references.write_csv(directory / "t.csv", number)
    return directories


def fit(journal, task, data):
    config = RunConfig.from_dict({"task": task})
    serve(journal, config, WorkingSites(config, data))
    return answer(journal)


def test_subgroups_and_their_test_of_interaction_agree_with_r(tmp_path, data):
    (part,) = fit(tmp_path / "run", study(SUBGROUPS, filter="age >= 40", **STAGES), data)["parts"]
    for by, expected in r_references.reference("study").items():
        rows = [row for row in part["tables"]["subgroups"] if row["subgroup"] == by]
        found = {key: [row[key] for row in rows] for key in rows[0]}
        assert found["rows"] == expected["rows"]
        assert found["coefficient"] == pytest.approx(expected["coefficient"], abs=1e-6 * min(expected["std_error"]))
        assert found["std_error"] == pytest.approx(expected["std_error"], rel=1e-6)
        assert found["p_interaction"] == pytest.approx([expected["p"]] * len(rows), rel=1e-6)


def test_a_subgroup_without_the_reference_level_has_no_estimate(tmp_path, data):
    model = LINEAR | {"columns": ["stage"], "treatment": "stage", "subgroups": ['stage != "I" & age > 60']}
    table = fit(tmp_path / "run", study(model, **STAGES), data)["parts"][0]["tables"]["subgroups"]
    assert [(row["coefficient"] is None, row["p_interaction"]) for row in table[:3]] == [
        (0, None),
        (0, None),
        (1, None),
    ]


def test_each_analysis_has_the_result_that_it_has_alone(tmp_path, data):
    robust = LINEAR | {"robust": True, "filter": "bmi < 30", "columns": ["age", "stage"]}
    logistic = {"id": "a", "name": "glm", "formula": "sex ~ treated + scale(age)", "robust": True}
    shared = {"categories": STAGES["categories"] | {"sex": ["f", "m"]}, "missing_values": {"bmi": [27.0]}}
    found = fit(tmp_path / "run", study(robust, CURVE, logistic, filter="age > 45", **shared), data)
    assert [part["name"] for part in found["parts"]] == ["line", "curve", "a"]
    assert found["parts"][0]["task"]["filter"] == ["age > 45", "bmi < 30"]
    assert found["parts"][0]["task"]["missing_values"] == shared["missing_values"]
    for part in found["parts"]:
        alone = fit(tmp_path / part.pop("name"), part["task"], data)
        assert part == {key: alone[key] for key in part}


def test_a_change_to_the_rows_of_a_finished_analysis_fails_the_study(tmp_path, data):
    config = RunConfig.from_dict({"task": study(CURVE, LINEAR)})
    sites, path = fits.UnreliableSites(config, data, None), data["site-1"] / "t.csv"

    def change(site, request):
        if (site, fits.number_of(request)) == ("site-1", 2):
            path.write_text(path.read_text().replace("entry,time", "time,entry"))

    sites.failure = change
    with pytest.raises(RunError, match="data changed during the fit, between sums 1 and 2"):
        serve(tmp_path / "run", config, sites)


def test_a_masked_study_that_is_killed_resumes_with_the_same_result(tmp_path):
    first = LINEAR | {"target": "crp"}
    task = study(first, first | {"id": "robust", "robust": True, "filter": "age > 30"}) | {"group": ""}
    whole, killed = (fits.Study(tmp_path / name, secure=True, task=task) for name in ("whole", "killed"))
    whole.serve()
    last = whole.result()["sums"]
    assert whole.result()["parts"][0]["sums"] < last == len(whole.sites.asked())

    def die(site, request):
        if (site, request.stage) == ("site-2", "mask") and last in killed.sites.asked():
            signal.raise_signal(signal.SIGKILL)

    child = in_child(lambda: (setattr(killed.sites, "failure", die), killed.serve()))
    child.join(60)
    assert child.exitcode == -signal.SIGKILL
    assert load_state(killed.directory).measured is None
    killed.serve()
    assert (killed.sites.asked(), killed.result()) == ([last], whole.result())


def ask(task, directory, operation, **site):
    site = Site("a", directory / "site-0", split=RunConfig.from_dict({"task": task}).analysis_split(), **site)
    worker = Worker(registry.create("study", options(task)), TrainingConfig(), site, SecureSite(directory, {}))
    return worker.answer(operation.request(round=0, attempt=1, seed=1), None)


def first_sum(task):
    created = registry.create("study", options(task))
    query, _ = _FitStudy(created, FitAnalysis(created, FitOptions(), "fit")).start().query()
    return RunQuery(query=query.to_options())


BOTH = '[analyses]\nallow = ["glm", "kaplan_meier"]\n'


@pytest.mark.parametrize(
    ("policy", "refusal"),
    [
        ('[analyses]\nallow = ["glm"]', "in curve: the site's policy does not list kaplan_meier"),
        (BOTH + "min_time_step = 20", "in curve: the time step is 10"),
        (BOTH + "max_terms_per_row = 0.001", "in line: the site has too few complete cases"),
        (BOTH + "min_cell = 200", "in curve: a value of column died is rarer"),
        (BOTH + "[data]\nmin_rows = 300", "in line: among the complete cases"),
        (BOTH + "[data]\nqueries_per_day = 1", "daily query limit"),
        (BOTH + "[data]\nselections = 'declared'", "task.step"),
    ],
)
def test_a_site_applies_its_policy_to_each_analysis(tmp_path, data, policy, refusal):
    task = study(CURVE, LINEAR | {"columns": ["bmi"]})
    (tmp_path / "policy.toml").write_text(opened(policy))
    reply = ask(task, tmp_path, first_sum(task))
    assert reply.arrays is None
    assert refusal in reply.failure.reason


def test_one_approval_covers_all_analyses_and_its_review_compares_them(tmp_path, data):
    home = a_home(tmp_path / "home", PRESETS["strict"])
    home.datasets.write_text(f'[datasets.default]\npath = "{data["site-0"]}"\n')
    oldest = float(r_references.cohort()["age"][:310].max())
    halves = COX | {"treatment": "treated", "subgroups": ["marker > 3"]}
    halves["missing_values"] = {"age": [oldest], "marker": [float(r_references.cohort()["marker"][0])]}
    task, policy = study(LINEAR, halves), Policy.from_file(home.policy)
    request = a_request(CheckData().request(round=0, attempt=1, seed=1), task)
    with pytest.raises(NotNowError):
        admit(home, home.site(), policy, request)
    (entry,) = store.pending(home)
    assert {gap.split()[0] for gap in entry.gaps} >= {"glm", "cox", "task.filter"}
    warnings = [it.describe() for it in people_counts.count(home, policy, entry).counts if it.warning]
    assert any("analysis risk ->" in it and "than an earlier analysis: 1" in it for it in warnings)
    assert any("excluded for a missing value: 1," in it for it in warnings)
    decisions.approve(home, policy, entry, "2099-12-31", accept_risk=True)
    (tmp_path / "policy.toml").write_text(PRESETS["strict"])
    reply = ask(task, tmp_path, CheckData(), access=admit(home, home.site(), policy, request).access)
    assert (reply.failure, reply.report["refused"]) == (None, [])
    with pytest.raises(NotNowError):
        admit(home, home.site(), policy, a_request(request.job.request, study(LINEAR, halves, CURVE)))


def test_a_shard_keeps_a_column_that_only_one_analysis_recodes(tmp_path, data):
    recoded = CURVE | {"id": "recoded", "missing_values": {"time": [1]}}
    task = registry.create("study", options(study(recoded, CURVE)))
    (tmp_path / "shard").mkdir()
    task.write_shard(data["site-0"] / "t.csv", np.arange(310), tmp_path / "shard")
    for part in task._parts().values():
        assert part.read(Site("a", tmp_path / "shard")).digest() == part.read(Site("a", data["site-0"])).digest()


@pytest.mark.parametrize(
    ("task", "message"),
    [
        (study(), "task.analyses is empty"),
        (study(COX, COX), "entry 2 of task.analyses has no valid id"),
        (study(COX | {"id": "../x"}), "entry 1 of task.analyses has no valid id"),
        (study(COX | {"name": "mine:Code"}), "in risk: name is 'mine:Code', must be one of"),
        (study(COX | {"name": "study"}), "must be one of"),
        (study(COX | {"path": "other.csv"}), "path applies to the whole study"),
        (study(COX | {"robst": True}), "in risk: unknown key task.robst"),
        (study(COX | {"categories": 3}), "must be a table"),
        (study(COX, yes_no=["treatd"]), "treatd, which no analysis uses"),
        (study(COX | {"treatment": "treated"}), "subgroups must list"),
        (study(SUBGROUPS | {"subgroups": ["bmi"]}), "in risk: in subgroup bmi: "),
        (study(SUBGROUPS | {"treatment": "arm"}), "not a term of the model"),
        (study(SUBGROUPS | {"formula": "Surv(time, died) ~ treated * age"}), "is in an interaction"),
        (study(SUBGROUPS | {"formula": "Surv(t, e) ~ scale(x)", "treatment": "scale(x)"}), "another unit"),
        (study(COX | {"yes_no": ["treatd"]}), "in risk: task.yes_no names treatd"),
        (study(SUBGROUPS | {"ridge": 1.0}), "needs a regression with standard errors"),
    ],
)
def test_a_mistake_is_refused_before_the_run(task, message):
    with pytest.raises(ConfigError, match=message):
        registry.create("study", options(task))


@pytest.mark.parametrize(
    ("table", "keys"), [("privacy", {"epsilon": 3, "mode": "local"}), ("holdout", {"fraction": 0.3})]
)
def test_a_study_refuses_noise_and_a_test_set(table, keys):
    with pytest.raises(ConfigError, match=rf"\[{table}\]"):
        RunConfig.from_dict({"task": study(CURVE), table: keys})


@pytest.mark.extended
def test_a_site_without_matching_rows_contributes_zeros_unless_it_has_a_minimum(tmp_path, data):
    path = data["site-0"] / "t.csv"
    path.write_text(path.read_text().replace(",m,", ",f,"))
    parts = COX | {"ph_test": "log", "robust": True}, CURVE, LINEAR | {"site_effects": True}
    sexes = {"categories": {"sex": ["f", "m"]}}
    task = study(*parts, {"id": "one", "name": "table_one", "columns": ["age"]}, filter="sex == 'm'", **sexes)
    found = fit(tmp_path / "all", task, data)["parts"]
    others = fit(tmp_path / "others", task, {name: it for name, it in data.items() if name != "site-0"})["parts"]
    for own, other in zip(found, others, strict=True):
        assert own["tables"] | {"exclusions": None} == other["tables"] | {"exclusions": None}
    (part,) = fit(tmp_path / "sexes", study(SUBGROUPS | {"subgroups": ["sex"]}, **sexes), data)["parts"]
    assert part["tables"]["subgroups"][2]["rows"] == others[0]["rows"]
    task = study(CURVE, filter="sex == 'm'", **sexes)
    approved = DataAccess(approved_selections=True)
    for minimum, refusals in (("min_cell = 5", 0), ("min_rows = 2", 1), ("min_people = 2", 1)):
        (tmp_path / "policy.toml").write_text(merged(opened("data.min_cell = 5"), f"data.{minimum}"))
        assert len(ask(task, tmp_path, CheckData(), access=approved).report["refused"]) == refusals


def test_table_one_counts_a_record_without_values_but_no_blank_line(tmp_path):
    (tmp_path / "t.csv").write_text("id,age\n1,50\n\n2,\n,\n3,60\n4,\n,\n")
    rows = registry.create("table_one", {"columns": ["age"]}).source().read_table(Site("a", tmp_path))[0]
    np.testing.assert_array_equal(rows.numbers("age"), [50, np.nan, 60, np.nan])


def test_misspelt_levels_and_terms_have_a_warning():
    labels = {"levels": {"stage": {"II": "2", "IIl": "3"}}, "terms": {"stage[II]": "2", "aeg": "Age"}}
    config = RunConfig.from_dict({"task": study(SUBGROUPS, **STAGES), "labels": labels})
    found = [warning.split()[0] for warning in config.labels.warnings(config.task)]
    assert found == ["labels.levels.stage.IIl", "labels.terms.aeg"]
