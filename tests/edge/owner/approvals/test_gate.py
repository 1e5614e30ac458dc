"""What an approval covers, and what happens when it is missing, expired, rejected or revoked."""

import dataclasses
import time

import pytest

from edge.owner.approvals import decisions, keep_for_review, pending, store
from edge.owner.approvals.bundle import is_signed
from edge.owner.approvals.gate import scope_of
from fl.config import to_dict
from fl.errors import NotNowError, RefusedError, StorageError
from fl.policy.loader import Policy
from fl.privacy.section import PrivacySection
from fl.protocol.approval import is_pending
from fl.protocol.operations import CheckData, CountClasses, DescribeModel, Evaluate, Initialise, Ping, RunQuery, Train
from server.flower import fab
from tests.support.approvals import POLICY, TRAIN, a_home, a_request, an_app_request, ask, task_bundle
from tests.support.errors import raises_error
from tests.support.rounds.hospitals import TASK

pytestmark = pytest.mark.guarantee

PRIVATE = {"secagg": {}, "privacy": {"epsilon": 4.0}}
CUSTOM = {"name": "mine:Task", "scale": 2.0}
DAY_S = 86_400.0


@pytest.fixture
def home(tmp_path):
    return a_home(tmp_path / "site")


def submit(home, request):
    """Send a request that becomes pending, and return its study."""
    with pytest.raises(NotNowError) as caught:
        ask(home, request)
    assert is_pending(caught.value.cause)
    return next(entry for entry in store.entries(home) if entry.id in caught.value.message)


def approve(home, request, until="2999-01-01"):
    entry = submit(home, request)
    decisions.approve(home, Policy.from_file(home.policy), entry, until, accept_risk=True)
    return store.find(home, entry.id)


def sent(operation, stage="", **privacy):
    terms = {"run": "r", "terms": to_dict(PrivacySection(**privacy).terms(5))} if privacy else None
    return operation.request(round=1, attempt=1, seed=1, stage=stage, privacy=terms)


def test_a_study_is_pending_until_it_is_approved_with_its_columns(home):
    entry = submit(home, a_request())
    assert [found.id for found in pending(home)] == [entry.id]
    approve(home, a_request())
    approval = ask(home, a_request())
    assert (approval.is_approved, set(approval.columns)) == (True, {*TASK["columns"], "urgent", "patient"})
    assert pending(home) == ()


def test_every_message_of_a_private_secure_run_needs_only_one_approval(home):
    approve(home, a_request(sent(Initialise()), tables=PRIVATE))
    stages = [
        sent(Train(), stage, epsilon=4.0) for stage in ("advertise", "share", "mask", "agree", "unmask", "forget")
    ]
    others = [
        sent(Ping()),
        sent(CheckData(), epsilon=4.0),
        sent(RunQuery(query={"kind": "evaluation"}), "mask", epsilon=1.0),
    ]
    for run_id, request in enumerate([*stages, *others]):
        assert ask(home, a_request(request, tables=PRIVATE, run_id=run_id)).is_approved
    assert len(store.entries(home)) == 1


def test_global_standardisation_stays_within_the_approval(home):
    approve(home, a_request(task=TASK | {"classes": ["no", "yes", "unknown"]}))
    amended = TASK | {"scale": {"age": [54.2, 19.2]}, "shares": {"smoker": [0.2]}, "categories": {"ward": ["surgery"]}}
    assert ask(home, a_request(task=amended)).is_approved


@pytest.mark.parametrize(
    "changes",
    [
        {"task": TASK | {"columns": [*TASK["columns"], "name"]}},
        {"task": TASK | {"categories": {"ward": ["surgery", "medicine", "psychiatry"]}}},
        {"task": TASK | {"classes": []}},
        {"task": TASK | {"group": "ward"}},
        {"project": "xray"},
        {"purpose": "Marketing"},
        {"tables": {}},
        {"tables": {"secagg": {}}},
        {"tables": {"secagg": {}, "privacy": {"epsilon": 8.0}}},
        {"bundle": task_bundle({"sitecustomize.py": b"print()"})},
    ],
    ids=lambda changes: str(next(iter(changes))),
)
def test_an_approval_does_not_cover_another_study(home, changes):
    first = {"request": sent(DescribeModel()), "tables": PRIVATE}
    approved = approve(home, a_request(**first))
    assert submit(home, a_request(**first | changes)).id != approved.id


def test_an_approval_does_not_cover_another_dataset(home):
    approve(home, a_request())
    with pytest.raises(NotNowError):
        ask(home, a_request(), dataset="cancer")


@pytest.mark.parametrize(
    "request_",
    [
        TRAIN,
        sent(Train(), "mask"),
        sent(Train(), epsilon=4.0, mode="local"),
        sent(Train(), "mask", epsilon=4.5),
        sent(Train(), "mask", epsilon=4.0, delta=1e-3),
        sent(Evaluate()),
        sent(CountClasses(), "mask"),
        sent(RunQuery(query={})),
        sent(CheckData(with_counts=True)),
    ],
)
def test_a_request_that_is_less_protected_than_declared_is_refused(home, request_):
    approve(home, a_request(sent(Initialise()), tables=PRIVATE))
    with raises_error(RefusedError, "less_protected") as caught:
        ask(home, a_request(request_, tables=PRIVATE))
    assert not isinstance(caught.value, NotNowError)


def test_a_run_of_a_centre_that_declares_nothing_needs_one_approval_as_unprotected(home):
    approve(home, a_request(sent(Initialise()), protection="", project="", purpose=""))
    assert ask(home, a_request(sent(Train(), "mask"), protection="", project="", purpose="")).is_approved


def test_custom_code_is_bound_to_its_bundle_and_its_options(home):
    bundle = task_bundle({"mine.py": b"A = 1\n"})
    approve(home, a_request(task=CUSTOM, bundle=bundle))
    assert ask(home, a_request(task=CUSTOM, bundle=bundle)).is_approved
    submit(home, a_request(task=CUSTOM, bundle=task_bundle({"mine.py": b"A = 2\n"})))
    submit(home, a_request(task=CUSTOM | {"scale": 0.0}, bundle=bundle))


def test_a_flower_app_is_bound_to_its_run_config(home, request):
    bundle = fab.from_directory(request.config.rootpath / "examples/flower_app")
    approve(home, an_app_request(bundle, rounds=5))
    assert ask(home, an_app_request(bundle, rounds=5)).is_approved
    submit(home, an_app_request(bundle, rounds=500))


def test_an_expired_approval_makes_the_study_pending_again(home):
    until_s = approve(home, a_request()).decision.until_s
    assert ask(home, a_request(), now_s=until_s - 1).is_approved
    with pytest.raises(NotNowError, match="whose approval has expired"):
        ask(home, a_request(), now_s=until_s)


def test_a_revocation_stops_the_next_request_and_gives_the_reason(home):
    entry = approve(home, a_request())
    decisions.revoke(home, Policy.from_file(home.policy), entry, "consent was withdrawn")
    with pytest.raises(RefusedError, match=f"^the owner revoked study {entry.id}: consent was withdrawn$"):
        ask(home, a_request(task=TASK | {"categories": {"ward": ["surgery"]}}))


def test_a_rejection_blocks_one_study_that_the_policy_covers(home):
    allowed = ask(home, a_request(), gaps=())
    assert (allowed.is_approved, allowed.columns, pending(home)) == (False, (), ())
    decisions.reject(home, Policy.from_file(home.policy), store.find(home, allowed.id), "no ethics vote")
    with pytest.raises(RefusedError, match="no ethics vote"):
        ask(home, a_request(), gaps=())
    assert ask(home, a_request(task=TASK | {"hidden": [3]}, project="xray"), gaps=()).id != allowed.id


def test_every_study_makes_a_covered_study_pending(tmp_path):
    with pytest.raises(NotNowError):
        ask(a_home(tmp_path, POLICY + "every_study = true\n"), a_request(), gaps=())


@pytest.mark.parametrize("content", [b"", b"[]", b'{"verdict": "approved", "at_s": 0, "until_s": NaN}'])
def test_a_damaged_decision_blocks_the_study(home, content):
    approve(home, a_request())
    next(home.approvals.glob("decisions/*.json")).write_bytes(content)
    with pytest.raises(RefusedError, match="unreadable"):
        ask(home, a_request(), gaps=())


def test_a_centre_cannot_fill_the_disk_or_replace_a_recent_study(home, monkeypatch):
    monkeypatch.setattr(store, "MAX_UNDECIDED", 3)

    def numbered(number):
        return a_request(task=CUSTOM, bundle=task_bundle({"mine.py": b"A = %d\n" % number}))

    approved = approve(home, numbered(0))
    waiting = {submit(home, numbered(number)).id for number in (1, 2, 3)}
    with pytest.raises(RefusedError, match="too many undecided studies"):
        ask(home, numbered(4))
    assert {entry.id for entry in pending(home)} == waiting
    assert all(ask(home, a_request(purpose=str(number)), gaps=()) for number in range(5))
    assert len(store.entries(home)) == 1 + 3 + 3
    with pytest.raises(NotNowError):
        ask(home, numbered(4), now_s=time.time() + 8 * DAY_S)
    assert len(store.entries(home)) == len(list(home.approvals.glob("code/*"))) == 2
    assert store.find(home, approved.id).decision


def test_the_size_of_undecided_code_is_limited(home, monkeypatch):
    monkeypatch.setattr(store, "MAX_UNDECIDED_BYTES", 500)
    request = a_request(task=CUSTOM, bundle=task_bundle({"mine.py": b"A = 1\n"}))
    with pytest.raises(RefusedError, match="too many undecided studies"):
        ask(home, request)
    assert (keep_for_review(home, request, "", "not allowed"), home.approvals.exists()) == ("", False)


def test_a_study_that_cannot_be_stored_runs_only_if_the_policy_covers_it(home):
    home.approvals.write_text("not a directory")
    with pytest.raises(StorageError):
        ask(home, a_request())
    assert not ask(home, a_request(), gaps=()).is_approved


@pytest.mark.parametrize(
    "request_",
    [
        a_request(protection="[1"),
        a_request(protection='{"epsilon": "small"}'),
        a_request(dataclasses.replace(TRAIN, phase="other")),
        a_request(dataclasses.replace(TRAIN, phase="secagg", options={"privacy": 3}), tables=PRIVATE),
        a_request(task=TASK | {"note": "x" * 2**20}),
        a_request(task=CUSTOM, bundle=b"not a bundle"),
        dataclasses.replace(a_request(), job=None),
    ],
)
def test_a_malformed_request_is_refused_and_not_stored(home, request_):
    with pytest.raises(RefusedError) as caught:
        ask(home, request_)
    assert not isinstance(caught.value, NotNowError)
    assert store.entries(home) == []


def test_the_protection_has_one_encoding_because_approvals_are_stored_under_its_digest():
    assert scope_of(a_request(), "heart").protection == '{"delta": 0.0, "masked": false, "protects": "record"}'


def test_repeated_requests_update_the_time_of_a_study_only_after_an_interval(home):
    start_s, interval_s = int(time.time()), store.TOUCH_INTERVAL_S
    for after_s, stored_s in ((0, 0), (interval_s, 0), (interval_s + 1, interval_s + 1)):
        approval = ask(home, a_request(), gaps=(), now_s=start_s + after_s)
        assert store.find(home, approval.id).last_s == start_s + stored_s


def test_a_task_that_is_not_a_table_is_unsigned_and_refused(home):
    request = a_request()
    request = dataclasses.replace(request, job=dataclasses.replace(request.job, task=["tabular"]))
    assert not is_signed(request, ["a key"])
    with raises_error(RefusedError, "refused"):
        ask(home, request)
