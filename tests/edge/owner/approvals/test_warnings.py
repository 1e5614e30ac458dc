"""A review is complete, states each risk once, and raises no false alarm."""

import dataclasses

import pytest

from edge.owner.approvals import review as review_module
from edge.owner.approvals import store
from edge.owner.approvals.review import page
from fl.config import to_dict
from fl.policy.loader import Policy
from fl.projects import manifest
from fl.tasks.interface.personalisation import PersonalisationConfig
from fl.tasks.interface.training import TrainingConfig
from tests.support.approvals import a_request, ask, task_bundle
from tests.support.cohort_site import GLM, STUDY, TRAINING, CohortSite, write_cohort

WITHOUT_RARE = GLM | {"filter": "rare == 0"}
OTHER = {"name": "glm", "formula": "ill ~ age"}


@pytest.fixture
def site(tmp_path, capsys):
    return CohortSite(tmp_path, capsys)


def test_a_withheld_subgroup_is_no_risk_for_its_own_study_or_a_later_one(site):
    study = site.wait(STUDY, tables={"secagg": {}})
    (warning,) = site.review(study)["warnings"]
    assert "leave out the subgroups by «rare == 1»" in warning
    site.fl("study", "approve", study, "--until", "2999-01-01")
    assert site.review(site.wait(GLM))["warnings"] == []


def test_a_subgroup_that_an_earlier_policy_sent_still_counts(site):
    strict = site.home.policy.read_text()
    site.home.policy.write_text(
        "version = 3\napprovals.enabled = true\ndata = { min_rows = 1, min_cell = 1 }\nanalyses.max_terms_per_row = 1\n"
    )
    model = {"id": "model", "name": "glm", "family": "gaussian", "formula": "crp ~ age", "treatment": "age"}
    study = site.approve(site.wait({"name": "study", "analyses": [model | {"subgroups": ["rare == 1"]}]}))
    site.home.policy.write_text(strict)
    assert study in " ".join(site.review(site.wait(GLM))["warnings"])


@pytest.mark.parametrize("how", ["by hand", "before the upgrade", "remove and add"])
def test_comparisons_follow_a_renamed_dataset_and_share_one_warning(site, how):
    earlier = [site.approve(site.wait(GLM, purpose=purpose)) for purpose in "ab"]
    if how == "remove and add":
        site.fl("dataset", "remove", "default")
        site.add("y2027")
    else:
        site.edit("datasets.default", "datasets.y2027")
    if how == "before the upgrade":
        site.as_released()
    assert site.review(site.wait(OTHER, dataset="y2027"))["warnings"] == []
    warnings = site.review(site.wait(WITHOUT_RARE, dataset="y2027"))["warnings"]
    (warning,) = [text for text in warnings if "earlier stud" in text]
    assert all(study in warning for study in earlier)


def test_a_removed_dataset_has_one_warning_until_it_is_settled(site, tmp_path):
    earlier = sorted(site.approve(site.wait(GLM, purpose=purpose)) for purpose in "ab")
    site.fl("dataset", "settle", "default", status=2)
    site.fl("dataset", "remove", "default")
    site.add("y2027", write_cohort(tmp_path / "other"))
    study = site.wait(OTHER, dataset="y2027")
    assert sum("removed dataset" in text for text in site.review(study)["warnings"]) == 1
    assert "fl site dataset settle default" in site.fl("study", "show", study)
    assert site.fl("dataset", "settle", "default", "--json")["studies"] == earlier
    assert site.review(study)["warnings"] == []
    site.fl("report", "--out", tmp_path / "report.html")
    assert "dataset settled" in (tmp_path / "report.html").read_text()


@pytest.mark.parametrize("task_in_src", [True, False])
def test_a_task_in_src_is_in_the_bundle_unless_an_installed_module_comes_first(site, task_in_src):
    files = {"src/heart/task.py": b"A = 1\n"}
    described = manifest.Manifest(files=tuple(files), requirements=(), uses_src=True, task_in_src=task_in_src)
    files["fedfleet-project.json"] = described.encode()
    warnings = site.review(site.wait({"name": "heart.task:Task"}, bundle=task_bundle(files)))["warnings"]
    assert any("not in the bundle" in text for text in warnings) != task_in_src


def test_a_review_names_the_initial_model_personalisation_and_what_is_free(site):
    plain = site.fl("study", "show", site.ask(TRAINING).id)
    assert "does not bind the initial model, the number of rounds, [training]" in plain
    assert "latest run" not in plain
    request = a_request(task=TRAINING, initial_model="supplied")
    training = to_dict(TrainingConfig(personalisation=PersonalisationConfig(method="finetune")))
    request = dataclasses.replace(request, job=dataclasses.replace(request.job, training=training))
    shown = site.fl("study", "show", ask(site.home, request, (), "default").id)
    assert all(text in shown for text in ("uploaded or earlier weights", "«finetune»"))


def test_a_long_data_file_and_its_changes_are_folded_but_code_is_not(site):
    files = {"mine.py": b"A = 1\n" * 300 + b"LAST = 2\n"}
    site.approve(site.wait({"name": "mine:Task"}, bundle=task_bundle(files)))
    files["vocab.md"] = b"".join(b"<w%d>\n" % number for number in range(6000))
    study = site.wait({"name": "mine:Task"}, bundle=task_bundle(files))
    review = review_module.build(site.home, Policy.from_file(site.home.policy), store.find(site.home, study))
    html = page.fragment(review)
    assert html.count("<li>") < 400
    assert "&lt;w5999&gt;</pre></details>" in html
    for text in (page.printable(review, "oslo"), site.fl("study", "show", study)):
        assert ("LAST = 2" in text, "6,000 lines" in text, "w5999" in text) == (True, True, False)
    assert "w5999" in site.fl("study", "show", study, "--details")
