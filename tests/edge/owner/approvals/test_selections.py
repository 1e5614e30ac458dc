"""Under version 3, a selection of rows is declared or approved. These sites have no data, so none can be read."""

import dataclasses

import pytest

from edge.owner import datasets
from edge.owner.admission import admit
from edge.owner.approvals import store
from fl.data.holdout import Holdout
from fl.errors import ConfigError, NotNowError, RefusedError
from fl.policy.loader import Policy
from fl.protocol.operations import CheckData, Ping, RunQuery
from fl.tasks.base import Site
from fl.tasks.builtin.tabular import Tabular
from fl.tasks.interface.training import TrainingConfig
from fl.worker.worker import Worker
from tests.support.approvals import POLICY, a_home, a_request, store_decision
from tests.support.policies import OPEN

pytestmark = pytest.mark.guarantee

STRICT = 'version = 3\nsecagg.unmasked = "allow"\n'
TABLE = {"name": "tabular", "target": "crp", "columns": ["age", "dx"]}
CODED = TABLE | {"missing_values": {"age": [97]}}
GLM = CODED | {"name": "glm", "family": "gaussian"}
CHECK, FIT = CheckData(), RunQuery(query={"kind": "analysis"})
ALLOW = """
allow.categories = { dx = ["lung", "renal", "heart"] }
allow.missing_values = { age = [-1] }
allow.value_map = { dx = { 0 = ["lung", "heart"], 1 = "renal" } }
allow.skip_missing = ["crp", "dx"]
allow.settings = { censored = ["limit"], filter = ["age>=18"], formula = ["log(dx)"] }
"""


@pytest.fixture
def home(tmp_path):
    (tmp_path / "icu").mkdir()
    home = a_home(tmp_path / "home", STRICT)
    home.policy.with_name("datasets.toml").write_text(f'[datasets.icu]\npath = "{tmp_path}/icu"\n{ALLOW}')
    return home


def ask(home, task, operation=CHECK, tables=None, **fields):
    request = a_request(operation.request(round=0, attempt=1, seed=1), task, tables=tables, dataset="icu")
    return admit(home, home.site(), Policy.from_file(home.policy), dataclasses.replace(request, **fields))


def wait(*args, **fields):
    with pytest.raises(NotNowError) as caught:
        ask(*args, **fields)
    return caught.value.message


def decide(home, verdict="approved"):
    (entry,) = store.pending(home)
    store_decision(home, entry, store.Decision(verdict=verdict, at_s=0, until_s=4e9))
    return entry.id


def change_mapping(home):
    with home.policy.with_name("datasets.toml").open("a") as file:
        file.write("task.missing_values = { age = [96] }\n")


@pytest.mark.parametrize(
    ("key", "declared", "other"),
    [
        ("missing_values", {"age": [-1]}, {"age": [-1, 97]}),
        ("missing_values", {"age": -1}, [-1]),
        ("categories", {"dx": ["renal", "lung"]}, {"dx": ["lung", "fabry"]}),
        ("value_map", {"dx": {"1": ["renal"], "0": ["heart", "lung"]}}, {"dx": {"0": "lung", "2": "fabry"}}),
        ("filter", "age >= 18", ["age >= 18", "age != 97"]),
        ("censored", "limit", "missing"),
        ("classes", [], [66.6, 0]),
        ("separator", ";", "7"),
    ],
)
def test_only_declared_values_pass(home, key, declared, other):
    assert not ask(home, TABLE | {key: declared}).approval.is_approved
    assert f"task.{key}" in wait(home, TABLE | {key: other})


@pytest.mark.parametrize("key", ["stpe", "missing_values", "ridge"])
def test_a_setting_that_would_allow_nothing_is_an_error(key):
    with pytest.raises(ConfigError, match=f"unknown key '{key}'"):
        datasets.from_table("icu", {"path": "/icu", "allow": {"settings": {key: [30]}}})


def test_dropping_incomplete_rows_is_a_selection(home):
    ask(home, TABLE | {"missing_target": "skip"})
    assert "missing_target (days)" in wait(home, TABLE | {"missing_target": "skip", "target": "days"})
    assert wait(home, TABLE | {"name": "glm"}).endswith("dropping incomplete rows (age)")


def test_one_approval_covers_standardisation_and_all_folds(home):
    task = CODED | {"categories": {"dx": ["lung", "fabry"]}}
    wait(home, task, Ping(), split=Holdout(folds=5).as_split())
    study = decide(home)
    task |= {"categories": {"dx": ["lung"]}, "split_categories": [task["categories"]], "scale": {"age": [50, 9]}}
    assert ask(home, task, split=Holdout(folds=5, fold=3).as_split()).approval.id == study
    assert "holdout" in wait(home, task, split=Holdout(folds=6).as_split())


def test_an_approval_binds_output_control_and_the_owners_mapping(home):
    wait(home, GLM, min_cell=10)
    study = decide(home)
    assert ask(home, GLM, FIT, min_cell=11).approval.id == ask(home, GLM).approval.id == study
    assert study not in wait(home, GLM, FIT, min_cell=9) + wait(home, GLM, FIT)
    change_mapping(home)
    assert study not in wait(home, GLM, FIT, min_cell=10)


def test_a_rejection_outlasts_a_change_of_the_mapping(home):
    wait(home, CODED)
    decide(home, "rejected")
    change_mapping(home)
    with pytest.raises(RefusedError, match="the owner rejected"):
        ask(home, CODED)


def test_an_approval_from_when_any_selection_was_allowed_is_confirmed_for_its_selections_and_allows_no_new_holdout(
    home,
):
    home.policy.write_text(POLICY + "every_study = true")
    wait(home, CODED)
    study = decide(home)
    home.policy.write_text(STRICT)
    assert study in wait(home, CODED)
    decide(home)
    assert ask(home, CODED).approval.id == study
    wait(home, CODED, split=Holdout(column="age", values=(97,)).as_split())


def test_noise_exempts_codes_only_within_the_owners_budget(home):
    private = {"privacy": {"epsilon": 1.0, "delta": 1e-6, "protects": "record"}}
    wait(home, CODED, Ping(), private)
    home.policy.write_text(STRICT + "[privacy]\nepsilon = 3")
    assert not ask(home, CODED, Ping(), private).approval.is_approved
    wait(home, CODED | {"header": ["age", "dx", "crp"]}, Ping(), private)


def test_the_task_checks_a_subclass_itself(home, tmp_path):
    class Mine(Tabular):
        pass

    def answer(site):
        task = Mine(target="crp", columns=("age", "dx"), missing_values={"age": [97]})
        worker = Worker(task, TrainingConfig(), site, home=home.policy.parent)
        return worker.answer(CHECK.request(round=0, attempt=1, seed=1), None, b"")

    assert "task.missing_values (age)" in answer(Site("berlin", data_dir=tmp_path / "icu")).failure.reason
    wait(home, CODED)
    decide(home)
    admitted = ask(home, CODED)
    access = type(admitted.access).decode(admitted.node_config({})["data-access"])
    assert answer(Site("berlin", access=access, data_dir=admitted.mount)).failure is None


@pytest.mark.parametrize("derived", ["crp ~ log(dx) + I(dx == 97)", "crp ~ dx * log(dx)", "crp + 1 ~ dx"])
def test_each_derived_term_is_a_selection(home, derived):
    home.policy.write_text(STRICT + '[analyses]\nallow = ["glm"]')
    task = {"name": "glm", "family": "gaussian", "formula": "crp ~ dx + log( dx )"}
    assert not ask(home, task).approval.is_approved
    assert "task.formula" in wait(home, task | {"formula": derived})


def test_a_filter_needs_an_approval_although_other_selections_are_open(home, tmp_path):
    def failure(**fields):
        task = Tabular(target="crp", columns=("age", "dx"), filter="age >= 19")
        worker = Worker(task, TrainingConfig(), Site("berlin", tmp_path / "icu", **fields), home=home.policy.parent)
        return worker.answer(CheckData(with_counts=False).request(round=0, attempt=1, seed=1), None, b"").failure

    home.policy.write_text(OPEN)
    assert failure() is None
    home.policy.write_text(POLICY)
    assert "task.filter" in failure().reason
    ask(home, CODED)
    assert wait(home, task := CODED | {"filter": "age >= 19"}).endswith("by task.filter")
    decide(home)
    assert failure(access=ask(home, task).access) is None
