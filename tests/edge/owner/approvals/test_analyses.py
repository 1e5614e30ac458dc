"""A kind of analysis that the policy does not list waits for the owner, whose approval covers that kind."""

import dataclasses

import pytest

from edge.owner.admission import admit
from edge.owner.approvals import decisions, review, store
from edge.owner.approvals.review import terminal
from fl import cli
from fl.errors import NotNowError
from fl.policy.loader import Policy
from fl.protocol.operations import CheckData, Ping, RunQuery
from tests.support.approvals import POLICY, a_home, a_request, task_bundle

pytestmark = pytest.mark.guarantee

TREES = {"name": "gbdt", "target": "ill", "columns": ["age"]}
CHECK, FIT = CheckData(), RunQuery(query={"kind": "analysis"})
OTHERS = (Ping(), RunQuery(query={"kind": "evaluation"}))


def approved_kind(home, operation, task=TREES, **options):
    request = a_request(operation.request(round=0, attempt=1, seed=1), task, **options)
    request = dataclasses.replace(request, min_cell=5)  # as in every request of an analysis
    return admit(home, home.site(), Policy.from_file(home.policy), request).access.approved_analysis


def review_text(home, entry):
    return "\n".join(terminal.lines(review.build(home, Policy.from_file(home.policy), entry).sections))


def approve_all(home):
    for entry in store.pending(home):
        decisions.approve(home, Policy.from_file(home.policy), entry, "2099-12-31", accept_risk=True)


@pytest.mark.parametrize("is_study", [False, True])
def test_estimates_by_site_wait_for_the_owner_although_their_kind_is_allowed(tmp_path, is_study):
    home = a_home(tmp_path, POLICY + '[analyses]\nallow = ["glm"]')
    task = TREES | {"name": "glm", "site_effects": True, "by_site": "age"}
    task = {"name": "study", "analyses": [{"id": "model", **task}]} if is_study else task
    with pytest.raises(NotNowError):
        approved_kind(home, CHECK, task)
    assert ["site's own estimate" in gap for entry in store.pending(home) for gap in entry.gaps] == [True]
    approve_all(home)
    assert approved_kind(home, FIT, task)


@pytest.mark.parametrize("operation", [CHECK, *OTHERS])
def test_the_owner_learns_of_estimates_by_site_whichever_request_comes_first(tmp_path, capsys, operation):
    home = a_home(tmp_path, POLICY + '[analyses]\nallow = ["glm"]')
    task = TREES | {"name": "glm", "site_effects": True, "by_site": "age", "filter": "age > 17"}
    with pytest.raises(NotNowError):
        approved_kind(home, operation, task)
    (entry,) = store.pending(home)
    for words in (["show"], ["approve", "--until", "2099-12-31", "--accept-risk"]):
        assert cli.run(["site", "study", *words, entry.id, "--home", str(home.path)]) == 0
        assert "site's own estimate" in "".join(capsys.readouterr())
    assert approved_kind(home, FIT, task)


def test_the_owner_sees_what_an_unlisted_kind_discloses_and_approves_only_that_study(tmp_path):
    home = a_home(tmp_path, POLICY + '[analyses]\nallow = ["glm"]')
    assert approved_kind(home, FIT, TREES | {"name": "glm"}) is None
    assert [approved_kind(home, operation) for operation in OTHERS] == [None, None]
    for operation in (CHECK, FIT):
        with pytest.raises(NotNowError):
            approved_kind(home, operation)
    approved_kind(home, Ping())  # does not hide the pending study
    (entry,) = store.pending(home)
    shown = review_text(home, entry)
    assert "| gbdt is not in analyses.allow; the centre would receive histograms of every tree node" in shown
    (listed,) = (other for other in store.entries(home) if other.name == "glm")
    assert "Sends: sums of products" in review_text(home, listed)
    approve_all(home)
    assert [approved_kind(home, operation) for operation in (CHECK, FIT, *OTHERS)] == ["gbdt"] * 4
    with pytest.raises(NotNowError):
        approved_kind(home, FIT, TREES | {"depth": 10})


def test_the_approval_of_custom_code_covers_only_the_kind_custom(tmp_path):
    home, bundle = a_home(tmp_path, POLICY + "[apps]\nallow = []"), task_bundle({"mine.py": b"kind = 'gbdt'"})
    with pytest.raises(NotNowError):
        approved_kind(home, CHECK, {"name": "mine:Trees"}, bundle=bundle)
    approve_all(home)
    assert approved_kind(home, FIT, {"name": "mine:Trees"}, bundle=bundle) == "custom"


def test_without_approvals_the_pipeline_decides(tmp_path):
    assert approved_kind(a_home(tmp_path, "version = 3\napprovals.enabled = false"), FIT) is None
