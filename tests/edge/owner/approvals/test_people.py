"""The review counts the people whom a study sets apart, and a warning makes the approval explicit."""

import dataclasses
import json

import pytest
from PIL import Image

from edge.commands import study_commands
from edge.owner.approvals import decisions, people_counts, store
from fl.data.holdout import Holdout
from fl.errors import ConfigError, NotNowError
from fl.policy.loader import Policy
from tests.support.approvals import a_home, a_request, ask, task_bundle

pytestmark = pytest.mark.guarantee

GLM = {"name": "glm", "family": "gaussian", "target": "crp", "columns": ["age"]}
CURVE = {"name": "kaplan_meier", "time": "age", "event": "ill", "step": 10, "until": 90}


@pytest.fixture
def home(tmp_path):
    """Sixty people in six ages, and one aged 97 who has six visits."""
    home = a_home(tmp_path / "site", "version = 3\n[approvals]\nenabled = true\n")
    rows = [f"p{i},{51 + i % 6},{i}.5,lung,{i % 2},1" for i in range(60)] + ["x,97,7,fabry,1,"] * 6
    for name, lines in (("heart", rows), ("copy", rows[::-1])):
        (tmp_path / name).mkdir()
        (tmp_path / name / "t.csv").write_text("\n".join(["id,age,crp,dx,ill,lab", *lines]))
        with home.datasets.open("a") as file:
            file.write(f'[datasets.{name}]\npath = "{tmp_path / name}"\nid_column = "id"\n')
    return home


def submit(home, task, dataset="heart", split="hash", **options):
    with pytest.raises(NotNowError) as caught:
        ask(home, dataclasses.replace(a_request(task=task, **options), split=split), dataset=dataset)
    return next(entry for entry in store.entries(home) if entry.id in caught.value.message)


def warnings(home, entry):
    return "\n".join(
        it.describe() for it in people_counts.count(home, Policy.from_file(home.policy), entry).counts if it.warning
    )


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        (GLM | {"missing_values": {"age": [97]}}, "baseline -> rows used: 1"),
        (
            GLM | {"columns": ["dx"], "categories": {"dx": ["lung"]}, "value_map": {"dx": {"lung": ["fabry"]}}},
            "change in values of dx: 1,",
        ),
        ({"name": "text", "base": "/m", "text": "crp", "target": "dx", "classes": ["lung", "fabry"]}, "fabry: 1,"),
        (GLM | {"columns": ["lab"]}, "without lab -> dropped: 1,"),
        (GLM | {"columns": ["dx"], "categories": {"dx": ["lung", "fabry"]}}, "level fabry: 1, level lung: 60"),
        (GLM | {"columns": ["dx"], "value_map": {"dx": {"0": ["lung"], "1": ["fabry"]}}}, "value 1: 1,"),
        ({"name": "tabular", "target": "lab", "columns": ["age"], "missing_target": "skip"}, "dropped: 1, used: 60"),
        (CURVE, "followed longer: 1,"),
        (GLM | {"columns": ["absent"]}, "not counted"),
    ],
)
def test_one_person_needs_the_explicit_option(home, task, expected):
    entry = submit(home, task)
    assert expected in warnings(home, entry)
    with pytest.raises(ConfigError, match="apart"):
        study_commands.approve(entry.id, "2999-01-01", home=home.path)
    assert store.find(home, entry.id).decision is None
    study_commands.approve(entry.id, "2999-01-01", home=home.path, accept_risk=True)
    assert store.find(home, entry.id).decision.verdict == "approved"


@pytest.mark.parametrize("dataset", ["heart", "copy"])
def test_a_study_is_compared_with_one_whose_approval_was_withdrawn(home, dataset):
    policy, first = Policy.from_file(home.policy), submit(home, GLM | {"missing_values": {"age": [51]}}, dataset)
    second = submit(home, GLM | {"missing_values": {"age": [51, 97]}})
    assert not warnings(home, second)
    decisions.approve(home, policy, first, "2999-01-01")
    decisions.reject(home, policy, first, "ended")
    assert warnings(home, second) == f"against study {first.id} on {dataset} -> rows used: 1"
    home.datasets.write_text(home.datasets.read_text() + 'population = "others"\n')
    assert bool(warnings(home, second)) == (dataset == "heart")


def test_show_counts_a_test_set(home, capsys):
    entry = submit(home, GLM, split=Holdout(column="dx", values=("fabry",)).as_split())
    study_commands.show(entry.id, home=home.path, details=True)
    shown = "".join(capsys.readouterr())
    assert all(it in shown for it in ("test set: 1, training set: 60", "analysis.min_cell", "--accept-risk")), shown
    study_commands.show(entry.id, home=home.path, as_json=True)
    assert json.loads(capsys.readouterr().out)["people"]["counts"][0]["groups"] == {"used": 61}


def test_images_are_counted_by_class(home, tmp_path):
    for i, name in enumerate("a" * 20 + "b"):
        (tmp_path / "scans" / name).mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), i).save(tmp_path / "scans" / name / f"{i}.png")
    home.datasets.write_text(f'[datasets.heart]\npath = "{tmp_path / "scans"}"\n')
    assert "level b: 1, level a: 20" in warnings(home, submit(home, {"name": "images", "classes": ["a", "b"]}))


def test_custom_code_is_not_counted(home):
    entry = submit(home, {"name": "mine:Task"}, bundle=task_bundle({"mine.py": b"raise SystemExit"}))
    assert "not counted: custom code" in warnings(home, entry)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"filter": "age < 97"}, "task.filter has age < 97 -> excluded: 1"),
        ({"filter": ["age > 52", "ill == 1"]}, ""),
        ({"formula": "crp ~ I(age > 53) + ill"}, ""),
        ({"formula": "crp ~ I(ill + 1e-6 * (age == 97))"}, "level 1 of age == 97: 1"),
        ({"formula": "crp ~ ill + offset(age)"}, "most of the weight"),
        ({"formula": "I(crp * (age == 97)) ~ ill"}, "level 1 of age == 97: 1"),
        ({"formula": "crp ~ 1"}, ""),
        ({"filter": "age %in% 96L:0"}, "task.filter has age %in% 96:0 -> excluded: 1"),
        ({"formula": "crp ~ as.factor(age %in% 97:99)"}, "level 1 of age %in% 97:99: 1"),
        ({"formula": "crp ~ poly(age, 3)"}, "dominating poly(age, 3): 1"),
        ({"formula": "crp ~ exp(age)"}, "dominating exp(age): 1"),
        ({"formula": "age ~ I(crp > 30) + I(crp > 31)"}, "between two levels: 1"),
        ({"formula": "age ~ I(crp > 30) * I(crp < 32)"}, "of the combination: 2"),
        ({"formula": "age ~ ns(crp, knots = 59, Boundary.knots = c(0, 60))"}, "between knots: 1"),
    ],
)
def test_criteria_and_derived_terms_are_counted(home, keys, expected):
    found = warnings(home, submit(home, (GLM if "filter" in keys else {"name": "glm", "family": "gaussian"}) | keys))
    assert expected in found if expected else not found


@pytest.mark.parametrize(
    ("formula", "expected"),
    [
        ("Surv(crp, 1 - ill) ~ I(age > 53)", ""),
        ("Surv(crp, age == 97) ~ 1", "level 1 of age == 97: 1"),
        ("Surv(crp, ill) ~ I(age == 97)", "level 1 of age == 97: 1"),
        ("Surv(crp, age, ill) ~ 1", "most of the weight"),
    ],
)
def test_the_formula_of_a_curve_is_counted(home, formula, expected):
    found = warnings(home, submit(home, {"name": "kaplan_meier", "formula": formula, "step": 10, "until": 100}))
    assert expected in found if expected else not found
