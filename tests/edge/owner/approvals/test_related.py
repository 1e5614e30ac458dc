"""A rejection or a revocation is remembered for related studies."""

import pytest

from edge.owner.approvals import store
from fl.errors import RefusedError
from tests.support.approvals import task_bundle
from tests.support.cohort_site import GLM, TRAINING, CohortSite

pytestmark = pytest.mark.guarantee

WIDER = TRAINING | {"hidden": [5]}


@pytest.fixture
def site(tmp_path, capsys):
    return CohortSite(tmp_path, capsys)


def reject(site, study):
    site.fl("study", "reject", study, "--reason", "no use by insurers")
    return study


def first_statement(site, study):
    return site.review(study)["sections"][0]["statements"][0]["text"]


@pytest.mark.parametrize(
    ("task", "options"),
    [
        (WIDER, {}),
        (WIDER, {"purpose": " predict  URGENT cases."}),
        (TRAINING, {"purpose": "Something else"}),
        (TRAINING, {"purpose": "", "tables": {"secagg": {}}}),
    ],
)
def test_a_related_study_waits_until_the_owner_lifts_the_hold(site, task, options):
    rejected = reject(site, site.ask(TRAINING).id)
    study = site.wait(task, **options)
    assert site.pending() == [study]
    decider = store.find(site.home, rejected).decision.by
    assert all(text in first_statement(site, study) for text in (rejected, f"rejected by {decider}", "by insurers"))
    assert f"lift {rejected}" in site.fl("study", "lift", study, status=2)
    site.fl("study", "lift", rejected)
    assert site.pending() == []
    assert not site.ask(task, **options).is_approved
    assert rejected in first_statement(site, study)
    assert "hold lifted" in site.fl("log")
    with pytest.raises(RefusedError, match="rejected"):
        site.ask(TRAINING)


@pytest.mark.parametrize(("first", "second"), [("", ""), (" ", " "), ("Risk score", "Triage")])
def test_an_empty_or_another_purpose_relates_nothing(site, first, second):
    reject(site, site.ask(TRAINING, purpose=first).id)
    assert site.review(site.ask(WIDER, purpose=second).id)["sections"][0]["key"] == "summary"


def test_a_study_that_the_policy_allowed_is_held_too_but_an_approved_one_is_not(site):
    allowed = site.ask(WIDER).id
    site.approve(site.wait(GLM))
    rejected = reject(site, site.ask(TRAINING).id)
    assert site.pending() == []
    assert site.wait(WIDER) == allowed
    assert site.ask(GLM).is_approved
    site.approve(rejected)
    assert site.ask(WIDER).id == allowed


def test_a_rejection_by_an_earlier_release_is_shown_but_holds_nothing(site):
    rejected = reject(site, site.ask(TRAINING).id)
    site.as_released()
    assert rejected in first_statement(site, site.ask(WIDER).id)


@pytest.mark.parametrize("damaged", ["studies/*/*.json", "remembered/*.json"])
def test_a_hold_survives_a_rename_and_a_damaged_file(site, damaged):
    reject(site, site.ask(TRAINING).id)
    next(site.home.approvals.glob(damaged)).write_text("{")
    site.fl("dataset", "rename", "default", "y2027")
    site.approve(site.wait(WIDER, dataset="y2027"))
    assert site.ask(WIDER, dataset="y2027").is_approved


def test_a_review_starts_with_a_rejection_despite_a_full_stop(site):
    rejected = reject(site, site.wait(GLM, purpose="Mortality"))
    assert rejected in first_statement(site, site.wait(GLM, purpose="Mortality."))


def test_a_review_of_code_starts_with_its_revocation_and_not_an_older_approval(site):
    def submit(purpose):
        return site.wait({"name": "mine:Task"}, bundle=task_bundle({"mine.py": b"A = 1\n"}), purpose=purpose)

    site.approve(submit("First"))
    revoked = site.approve(submit("Second"))
    site.fl("study", "revoke", revoked)
    study = submit("Third")
    assert f"{revoked} has the same code and settings, and was revoked" in first_statement(site, study)
    assert "No changes since the approved study" not in site.fl("study", "show", study)
