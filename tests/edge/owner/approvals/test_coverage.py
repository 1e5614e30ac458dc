"""An approval waives only the gaps that its review showed, for the dataset that was reviewed."""

import dataclasses
import json
import shutil

import pytest

from edge.home import Home
from edge.owner.approvals import dataset_identity, store
from fl.errors import RefusedError
from fl.policy.analyses import DISCLOSES
from tests.support.approvals import a_request, ask
from tests.support.cohort_site import GLM, STUDY, TRAINING, CohortSite, write_cohort

pytestmark = pytest.mark.guarantee

RESTRICTIONS = {
    "column hiv": lambda site: site.withdraw_column("hiv"),
    "project sepsis": lambda site: site.edit('"sepsis"', '"cardio"'),
    'arm = ["b"]': lambda site: site.edit('    "b",\n', ""),
    "apps.builtin": lambda site: site.edit("builtin = true", "builtin = false", site.home.policy),
}


@pytest.fixture
def site(tmp_path, capsys):
    return CohortSite(tmp_path, capsys)


@pytest.fixture(params=["new", "released", "released and signed"])
def approved(request, site):
    """Returns a function that approves a task, as this release or an earlier one."""
    if "signed" in request.param:
        site.pin_key()

    def approve(task):
        study = site.approve(site.wait(task))
        if "released" in request.param:
            site.as_released()
        return study

    return approve


@pytest.mark.parametrize("restriction", RESTRICTIONS)
def test_a_later_restriction_wins_until_the_owner_confirms(site, approved, restriction):
    study = approved(STUDY)
    RESTRICTIONS[restriction](site)
    assert restriction in site.unconfirmed()[study][0]
    assert site.wait(STUDY) == site.wait(STUDY) == study
    assert site.pending() == [study]
    assert restriction in site.fl("study", "show")
    site.approve(study)
    assert (site.pending(), site.unconfirmed()) == ([], {})
    assert site.ask(STUDY).is_approved


def test_gaps_are_compared_item_by_item_and_not_by_their_wording(site, approved, monkeypatch):
    site.withdraw_column("age")
    site.withdraw_column("crp")
    study = approved(GLM)
    monkeypatch.setitem(DISCLOSES, "glm", "other words")
    site.edit("columns = [\n", 'columns = ["age",\n')
    assert not site.unconfirmed()
    assert site.ask(GLM).is_approved
    site.withdraw_column("died")
    assert site.wait(GLM) == study


def test_a_gap_that_was_closed_before_the_review_is_not_waived(site):
    site.edit('"sepsis"', '"cardio"')
    study = site.wait(GLM)
    site.edit('"cardio"', '"sepsis"')
    site.approve(study)
    site.edit('"sepsis"', '"cardio"')
    assert site.wait(GLM) == study
    site.edit('"cardio"', '"sepsis"')
    assert site.ask(GLM).is_approved


def test_a_gap_that_appears_after_the_review_must_be_shown_first(site):
    study = site.wait(GLM)
    site.withdraw_column("age")
    site.approve(study, status=2)
    first = site.review(study)
    site.withdraw_column("crp")
    site.wait(GLM)
    site.approve(study, status=2)
    second = site.review(study)
    assert first["fingerprint"] != second["fingerprint"]
    site.approve(study, "--reviewed", first["reviewed"], status=2)
    site.approve(study, "--reviewed", second["reviewed"])
    assert site.ask(GLM).is_approved


@pytest.mark.parametrize("is_identical", [True, False])
def test_an_approval_ends_with_its_dataset_and_the_commands_name_it(site, approved, tmp_path, is_identical):
    study = approved(GLM)
    assert study in site.fl("dataset", "remove", "default", *site.key)
    other = {"path": write_cohort(tmp_path / "other", 234), "columns": "smoker,arm", "projects": "psych"}
    assert study in (site.add() if is_identical else site.add(**other))
    assert site.wait(GLM) == study
    assert "removed or replaced" in site.fl("study", "show")
    site.approve(study)
    assert site.ask(GLM).is_approved


def test_another_path_is_another_dataset(site, approved):
    study = approved(GLM)
    write_cohort(site.data.with_name("other"))
    site.edit("data/cohort", "data/other")
    assert site.wait(GLM) == study


def test_a_removal_by_hand_counts_once_the_site_has_seen_it_but_an_invalid_file_does_not(site, approved):
    study = approved(GLM)
    assert site.ask(GLM).is_approved
    text = site.home.datasets.read_text()
    site.home.datasets.write_text("[")
    dataset_identity.notice(site.home)
    site.edit("[", text)
    assert site.ask(GLM).is_approved
    site.edit(text, "# none\n")
    dataset_identity.notice(site.home)
    site.edit("# none\n", text)
    assert site.wait(GLM) == study


def test_new_rows_a_move_and_renames_keep_an_approval(site, approved, tmp_path):
    study = approved(GLM)
    write_cohort(site.data, 230)
    site.home = Home(site.home.path.rename(tmp_path / "moved"))
    site.edit("datasets.default", "datasets.y2027")
    assert site.ask(GLM, dataset="y2027").id == study
    assert study in site.fl("dataset", "rename", "y2027", "y2028", *site.key)
    assert site.ask(GLM, dataset="y2028").id == study
    site.withdraw_column("crp")
    assert site.approve(site.wait(GLM, dataset="y2028")) == study
    assert site.ask(GLM, dataset="y2028").is_approved
    site.add(path=write_cohort(tmp_path / "other"))
    site.wait(GLM)
    site.fl("study", "revoke", study)
    with pytest.raises(RefusedError, match="revoked"):
        site.ask(GLM, dataset="y2028")


def test_a_second_dataset_with_the_same_files_neither_gets_nor_ends_an_approval(site):
    site.add("view")
    site.approve(site.wait(GLM))
    site.wait(GLM, dataset="view")
    assert site.fl("dataset", "remove", "view", "--json")["approvals"] == []
    assert site.ask(GLM).is_approved


def test_a_released_approval_does_not_gain_the_gaps_that_it_has_already_overridden(site):
    study = site.approve(site.wait(GLM))
    site.withdraw_column("crp")
    site.wait(GLM)  # stores the new gap, as release 0.4.0 does while it answers
    site.as_released()
    assert site.wait(GLM) == study


@pytest.mark.parametrize("is_restricted", [False, True])
def test_a_study_that_an_earlier_release_stored_from_a_probe_can_be_approved_at_once(site, is_restricted):
    study = site.wait(GLM)
    entry = store.find(site.home, study)
    store.update(site.home, dataclasses.replace(entry, gaps=tuple(gap for gap in entry.gaps if "analyses" not in gap)))
    site.as_released()
    if is_restricted:
        site.withdraw_column("crp")
        refusal = site.fl("study", "approve", study, "--until", "2999-01-01", "--accept-risk", status=2)
        assert "the column crp" in refusal
    else:
        site.approve(study)
        assert site.ask(GLM).is_approved


def test_without_evidence_only_a_released_approval_that_overrides_something_needs_confirming(site):
    site.approve(site.ask(TRAINING).id)
    overriding = site.approve(site.wait(GLM))
    site.edit("version = 3", "version  = 3", site.home.policy)
    site.as_released()
    shutil.rmtree(site.home.egress)
    assert list(site.unconfirmed()) == [overriding]


@pytest.mark.parametrize("change", ["edit", "delete", "delete and unmark"])
def test_an_unsigned_file_cannot_widen_a_signed_approval(site, change):
    site.pin_key()
    study = site.approve(site.wait(GLM))
    assert site.ask(GLM).is_approved
    (path,) = site.home.approvals.glob("coverage/*")
    if change == "edit":
        path.write_text(path.read_text().replace('"gaps": [', '"gaps": ["project",'))
        site.edit('"sepsis"', '"cardio"')
    else:
        path.unlink()
    if change == "delete and unmark":
        (path,) = site.home.approvals.glob("decisions/*")
        fields = json.loads(path.read_text())
        path.write_text(json.dumps(fields | {"until_s": float(fields["until_s"])}))
    assert site.wait(GLM) == study


def test_restoring_unsigned_files_does_not_undo_a_signed_removal(site):
    site.pin_key()
    study = site.approve(site.wait(GLM))
    history = (site.home.approvals / "datasets.json").read_bytes()
    site.fl("dataset", "remove", "default", *site.key)
    site.add()
    (site.home.approvals / "datasets.json").write_bytes(history)
    site.home.removed_datasets.unlink()
    assert site.wait(GLM) == study


def test_repeating_a_decision_writes_nothing(site, approved):
    def files():
        return {path: (path.stat().st_ino, path.stat().st_mtime_ns) for path in site.home.approvals.rglob("*")}

    approved(GLM)
    site.ask(GLM)
    before = files()
    site.ask(GLM)
    site.home.datasets.write_text("[")
    assert ask(site.home, a_request(task=GLM, run="other"), (), "default", is_repeat=True).is_approved
    assert files() == before


def test_an_earlier_approval_does_not_cover_the_sums_for_intervals(site, approved):
    study = approved(STUDY)
    assert site.wait(STUDY, intervals="requested") == study
    assert "data.intervals is not set" in " ".join(site.fl("study", "show").split())
    site.approve(study)
    assert site.ask(STUDY, intervals="requested").is_approved


def test_asking_for_an_auroc_puts_its_correction_into_the_review(site, approved):
    study = approved(STUDY)
    assert site.wait(STUDY, intervals="auroc") == study
    assert "To correct it, the site sends one more sum" in " ".join(site.fl("study", "show").split())
    site.approve(study)
    assert site.ask(STUDY, intervals="auroc").is_approved
