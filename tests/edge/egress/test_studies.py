"""The log gives a run one study ID, and records that an owner accepted a risk."""

from edge.admission import Admission
from edge.approvals import decisions, store
from edge.datasets import Dataset
from edge.egress.export import describe
from edge.runner._logged_study import study_id
from fl.data.access import DataAccess
from fl.policy.loader import Policy
from tests.support.approvals import a_home, a_request, ask
from tests.support.egress import entries


def test_without_approvals_a_run_keeps_its_study_when_classes_are_dropped(tmp_path):
    def logged(run, classes):
        task = {"name": "tabular", "target": "ill", "columns": ["age"], "classes": list(classes)}
        admission = Admission(Dataset(name="heart", path=tmp_path), DataAccess())
        return study_id(a_request(task=task, run=run), admission, "")

    first, other = logged("first", "abc"), logged("other", "ab")
    assert logged("first", "ab") == first
    assert len({first, other, logged("first", "abd")}) == 3


def test_an_accepted_risk_is_logged(tmp_path):
    home = a_home(tmp_path)
    study = store.find(home, ask(home, a_request(), gaps=()).id)
    for accepts in (False, True):
        decisions.approve(home, Policy.from_file(home.policy), study, "2999-01-01", accept_risk=accepts)
        entry = entries(home, "decision")[-1]
        assert (entry.get("accepted_risk", False), "accepting the risk" in describe(entry)) == (accepts, accepts)
