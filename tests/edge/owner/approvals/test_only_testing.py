"""An external site's approval covers the test of one model."""

import pytest

from edge.owner.approvals import decisions
from edge.owner.approvals.review.study import disclosure
from edge.owner.approvals.summary import study_summary
from fl.errors import NotNowError, RefusedError
from fl.policy.loader import Policy
from fl.protocol.operations import CheckData, CountClasses, Evaluate, Ping, RunQuery, Train
from fl.queries import Evaluation, Vote
from fl.queries.intervals import SquaredInfluences
from tests.edge.owner.approvals.test_gate import approve, home, sent  # noqa: F401
from tests.support.approvals import a_request, ask
from tests.support.rounds.hospitals import TASK

# ruff: noqa: F811

pytestmark = pytest.mark.guarantee

CLAIM = "the one that run run-1 chooses"


def external(operation, task=TASK, claim=CLAIM):
    return a_request(sent(operation), task, only_tests=claim)


def evaluation(model="a" * 64, **fields):
    return RunQuery(query=Evaluation(**{"model": model, "metrics": (), "is_test": True, **fields}).to_options())


@pytest.fixture
def entry(home):
    return approve(home, external(Ping()))


def test_the_first_model_uses_the_approval_up(home, entry):
    intervals = SquaredInfluences(model="a" * 64, metrics=(), totals={}, is_test=True, threshold=0.5)
    for operation in (evaluation(threshold=0.5), evaluation(threshold=0.5), RunQuery(query=intervals.to_options())):
        assert ask(home, external(operation)).is_approved
    scaled = TASK | {"scale": {"age": [50.0, 10.0]}}
    others = [evaluation("b" * 64, threshold=0.5), evaluation(threshold=0.6), evaluation()]
    for request in (*map(external, others), external(evaluation(threshold=0.5), scaled)):
        with pytest.raises(RefusedError, match="covers one model"):
            ask(home, request)
    decisions.approve(home, Policy.from_file(home.policy), entry, "2999-01-01", accept_risk=True)
    assert ask(home, external(evaluation("b" * 64))).is_approved


@pytest.mark.parametrize(
    "operation",
    [
        Train(),
        Evaluate(),
        CountClasses(),
        CheckData(with_counts=True),
        evaluation(is_test=None),
        RunQuery(query=Vote(model="a" * 64, is_test=True).to_options()),
    ],
)
def test_nothing_but_a_test_is_answered(home, entry, operation):
    with pytest.raises(RefusedError, match="only tests a model"):
        ask(home, external(operation))


@pytest.mark.parametrize("claim", ["", "the one that run run-2 chooses", "model 7"])
def test_another_run_or_model_waits_for_the_owner(home, entry, claim):
    with pytest.raises(NotNowError):
        ask(home, external(evaluation(), claim=claim))


def test_a_damaged_record_of_the_model_allows_no_other(home, entry):
    ask(home, external(evaluation()))
    (path,) = home.approvals.glob("tested/*.json")
    path.write_text("{")
    with pytest.raises(RefusedError, match="covers one model"):
        ask(home, external(evaluation("b" * 64)))


def test_the_owner_reads_what_the_approval_covers(home, entry):
    summary = study_summary(entry, Policy.from_file(home.policy), entry.last_s)
    text = " ".join(statement.text for statement in disclosure(summary).statements)
    assert f"It tests one model, «{CLAIM}», on all its records" in text
    assert "Training sends" not in text
