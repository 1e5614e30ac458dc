"""Only a real selection needs an accepted risk, and the review foresees the policy's minimum counts."""

import csv
import dataclasses
import itertools
import tomllib
from pathlib import Path

import pytest

from edge.owner.admission import admit
from edge.owner.approvals import decisions, people_counts, store
from edge.owner.approvals.review import counts
from fl import cli
from fl.errors import ConfigError, NotNowError
from fl.policy.loader import Policy
from fl.policy.templates import PRESETS
from fl.protocol.operations import CheckData
from tests.support.approvals import MASKED, a_home, a_request, task_bundle

pytestmark = pytest.mark.guarantee

EXAMPLE = Path(__file__).parents[4] / "examples/study"
CHECK = CheckData(with_counts=False).request(round=0, attempt=1, seed=1)
CURVE = {"name": "kaplan_meier", "time": "months", "event": "died", "step": 1, "until": 60}
GRID = {"name": "kaplan_meier", "step": 1, "until": 200}
COX = {"name": "cox", "time": "months", "event": "died", "columns": ["drug"]}
TABLE = {"name": "table_one", "columns": ["months", "rare"]}
MODEL = {"id": "model", "name": "glm", "family": "gaussian", "formula": "months ~ drug"}


def a_site(path, rows):
    home = a_home(path / "site", PRESETS["strict"])
    with (path / "table.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, rows[0])
        writer.writeheader()
        writer.writerows(rows)
    home.datasets.write_text(f'[datasets.default]\npath = "{path / "table.csv"}"\n')
    return home


@pytest.fixture
def home(tmp_path):
    """Sixty people, each alone in their month. Two are ``rare``, and seven are ``old``."""
    rows = [
        {"months": i + 1, "died": i % 2, "drug": i // 2 % 2, "rare": int(i < 2), "old": int(i < 7)} for i in range(60)
    ]
    return a_site(tmp_path, rows)


def submit(home, task, **options):
    with pytest.raises(NotNowError) as caught:
        admit(home, home.site(), Policy.from_file(home.policy), a_request(CHECK, task, **options))
    return next(entry for entry in store.entries(home) if entry.id in caught.value.message)


def count(home, entry):
    return people_counts.count(home, Policy.from_file(home.policy), entry)


def approve(home, entry):
    decisions.approve(home, Policy.from_file(home.policy), entry, "2999-01-01")
    assert store.find(home, entry.id).decision.verdict == "approved"


def edit_policy(home, old, new):
    home.policy.write_text(home.policy.read_text().replace(old, new))


@pytest.mark.parametrize("hospital", ["berlin", "lyon", "oslo"])
def test_the_tutorials_study_needs_no_accepted_risk(tmp_path, hospital):
    patients = csv.DictReader((EXAMPLE / "patients.csv").read_text().splitlines())
    home = a_site(tmp_path, [row for row in patients if row["hospital"] == hospital])
    tables = tomllib.loads((EXAMPLE / "study.toml").read_text())
    del tables["task"]["path"]
    entry = submit(home, tables["task"], tables=tables)
    people = count(home, entry)
    assert [counted.describe() for counted in people.counts if counted.warning] == []
    assert people.refusals == []
    approve(home, entry)


def test_the_intervals_of_all_curves_are_stated_once(home):
    curves = [CURVE | {"id": "all", "times": [1, 2]}, CURVE | {"id": "arms", "by": "drug", "yes_no": ["drug"]}]
    curves.append(GRID | {"id": "derived", "formula": "Surv(2 * months, died == 1) ~ 1"})
    entry = submit(home, {"name": "study", "analyses": curves})
    (sentence,) = count(home, entry).inherent
    assert "interval often has only one person" in sentence
    approve(home, entry)


def test_a_cox_model_has_no_intervals(home):
    people = count(home, submit(home, COX))
    assert (people.inherent, people.risks) == ([], [])


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        (CURVE | {"by": "rare", "yes_no": ["rare"]}, "rare = yes: 2"),
        (CURVE | {"by": "rare", "categories": {"rare": [0, 1]}}, "level 1: 2"),
        (CURVE | {"event": "rare"}, "rare = yes: 2"),
        (CURVE | {"time": "rare"}, "interval 1: 2"),
        (GRID | {"formula": "Surv(2 * months + drug, died) ~ 1"}, "task.step = 1"),
        (GRID | {"formula": "Surv(months, died) ~ I(rare == 1)"}, "the values of the columns"),
        (CURVE | {"until": 58}, "followed longer: 2"),
        (CURVE | {"until": 2}, "others: 2"),
        (CURVE | {"filter": "months > 2"}, "excluded: 2"),
        (CURVE | {"missing_values": {"months": [7]}}, "dropped: 1"),
        (TABLE | {"yes_no": ["rare"]}, "rare = yes: 2"),
        (TABLE, "rare = 1: 2"),
        (TABLE | {"by": "rare", "yes_no": ["rare"]}, "rare = yes: 2"),
        (TABLE | {"columns": ["old"], "by": "died", "yes_no": ["died"]}, "in group died = yes, old = 1: 3"),
        (COX | {"columns": ["rare"], "yes_no": ["rare"]}, "rare = yes: 2"),
        (COX | {"event": "rare"}, "rare = yes: 2"),
        (MODEL | {"formula": "months ~ rare"}, "rare = 1: 2"),
        (MODEL | {"formula": "months ~ old", "filter": "died == 1"}, "old = 1: 3"),
        ({"name": "glm", "formula": "rare ~ months"}, "column rare = "),
        (COX | {"strata": ["rare"]}, "smallest stratum: 2"),
    ],
)
def test_a_curve_excuses_no_other_small_group(home, task, expected):
    entry = submit(home, {"name": "study", "analyses": [CURVE | {"id": "first"}, task | {"id": "second"}]})
    assert any(expected in counted.describe() for counted in count(home, entry).counts if counted.warning)
    with pytest.raises(ConfigError, match="sets apart fewer than 5 rows"):
        approve(home, entry)


@pytest.mark.parametrize(
    ("task", "kinds", "words"),
    [
        (COX | {"filter": "rare == 0"}, ["small_group"], "sets apart fewer"),
        ({"name": "mine:Task"}, ["custom_code"], "runs custom code"),
        (COX | {"columns": ["absent"]}, ["not_counted"], "cannot read its data"),
        (COX | {"weights": "old", "filter": "rare == 0"}, ["not_counted", "small_group"], "effect of a setting"),
    ],
)
def test_each_risk_has_its_own_words_and_must_be_accepted(home, task, kinds, words):
    code = {"bundle": task_bundle({"mine.py": b""})} if ":" in task["name"] else {}
    entry = submit(home, task, **code)
    assert sorted(risk.kind for risk in count(home, entry).risks) == kinds
    with pytest.raises(ConfigError, match=words):
        approve(home, entry)


def test_data_that_only_task_pods_mount_is_not_called_missing(home, tmp_path):
    entry = submit(home, CURVE)
    home.site_file.write_text(home.site_file.read_text() + 'pods = "pods.toml"\n')
    assert count(home, entry).risks == []
    (tmp_path / "table.csv").unlink()
    with pytest.raises(ConfigError, match="only task pods can read"):
        approve(home, entry)


@pytest.mark.parametrize(
    ("task", "setting", "key"),
    [
        (COX | {"filter": "old == 1"}, "min_rows = 10", "data.min_rows = 10"),
        (COX, "min_rows = 61", "data.min_rows = 61"),
        (COX, "min_people = 10", "data.min_people = 10"),
        (COX | {"filter": "rare == 1"}, "min_rows = 1", "data.min_cell = 5"),
        ({"name": "tabular", "target": "died", "columns": ["drug"], "filter": "old == 1"}, "min_rows = 10", "min_rows"),
    ],
)
def test_the_review_names_the_minimum_that_refuses_the_study(home, task, setting, key):
    edit_policy(home, "min_rows = 10", setting)
    (refusal,) = count(home, submit(home, task)).refusals
    assert refusal.is_fatal
    assert key in refusal.describe()


def test_a_small_subgroup_only_leaves_its_variable_out(home):
    model = MODEL | {"treatment": "drug", "subgroups": ["old", "died"]}
    entry = submit(home, {"name": "study", "yes_no": ["old", "died"], "analyses": [model]})
    (refusal,) = count(home, entry).refusals
    assert (refusal.subgroup, refusal.is_fatal) == ("old", False)
    assert "data.min_rows = 10" in refusal.describe()
    assert "7" not in refusal.describe()
    assert count(home, entry).risks == []
    edit_policy(home, "min_rows = 10", "min_rows = 7")
    assert count(home, entry).refusals == []
    assert [risk.kind for risk in count(home, entry).risks] == ["small_group"]  # three of the seven have the drug
    edit_policy(home, "min_rows = 7", "min_rows = 61")
    (refusal,) = count(home, entry).refusals
    assert "will refuse the study: in model: " in refusal.describe()


def test_the_review_names_the_models_that_still_use_a_withheld_variable(home):
    crude = MODEL | {"id": "crude", "treatment": "drug", "subgroups": ["old"]}
    adjusted = MODEL | {"id": "adjusted", "formula": "months ~ drug + old"}
    people = count(home, submit(home, {"name": "study", "yes_no": ["old"], "analyses": [crude, adjusted]}))
    _, still_used = counts.refusals(people, is_printable=True)
    assert "adjusted" in str(still_used)
    assert "crude" not in str(still_used)


def test_a_variable_that_shares_a_withheld_column_is_left_out_too(home):
    model = MODEL | {"treatment": "drug", "subgroups": ["months > 7", "months > 30"]}
    refusals = count(home, submit(home, {"name": "study", "analyses": [model]})).refusals
    assert [refusal.subgroup for refusal in refusals] == model["subgroups"]


def test_a_run_with_a_purpose_replaces_the_pending_study_of_its_data_check(home):
    for run in ("first", "second"):
        submit(home, COX, purpose="", run=f"check-{run}")
        study = submit(home, COX, run=run)
        assert [entry.id for entry in store.pending(home)] == [study.id]
    approve(home, study)
    assert submit(home, COX, purpose="").decision is None


def test_another_study_cannot_take_the_id_of_a_replaced_one(home, monkeypatch):
    reviewed = submit(home, COX, purpose="")
    submit(home, COX)
    monkeypatch.setattr(store, "ID_LENGTH", 2)  # so that a collision is cheap
    scopes = (dataclasses.replace(reviewed.scope, purpose=str(number)) for number in itertools.count())
    swapped = next(scope for scope in scopes if scope.digest.startswith(reviewed.id))
    store.add(home, dataclasses.replace(reviewed, scope=swapped), b"")
    with pytest.raises(ConfigError, match="several studies"):
        store.find(home, reviewed.id)
    assert store.find(home, swapped.digest).scope == swapped


def test_a_purpose_replaces_no_other_study(home):
    approve(home, submit(home, CURVE, purpose=""))
    submit(home, COX, purpose="", submitter="ada")
    submit(home, COX, purpose="Teaching")
    submit(home, COX | {"columns": ["old"]}, purpose="")
    submit(home, CURVE)
    submit(home, COX)
    assert len(store.entries(home)) == 6


@pytest.mark.parametrize("command", [("study", "list"), ("policy", "check")])
@pytest.mark.parametrize("every_study", ["false", "true"])
def test_the_owner_reads_that_training_needs_no_approval_only_if_that_is_so(home, capsys, command, every_study):
    edit_policy(home, "every_study = false", f"every_study = {every_study}")
    cli.run(["site", *command, "--home", str(home.path)])
    shown = " ".join("".join(capsys.readouterr()).split())
    task = {"name": "tabular", "target": "months", "columns": ["drug"]}
    if every_study == "true":
        assert "need no approval" not in shown
        submit(home, task)
    else:
        assert "need no approval" in shown
        assert "approvals.every_study = true" in shown
        admit(home, home.site(), Policy.from_file(home.policy), a_request(MASKED, task, tables={"secagg": {}}))
