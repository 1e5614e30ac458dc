"""Notifications about pipelines and promotions."""

import pytest

from fl.config import load
from server.notifications.outbox import Outbox
from server.settings.notify import KINDS, NotifyConfig
from server.store.pipelines import MAX_FAILURES
from tests.support import control_planes, executions
from tests.support.releases import Fleet

EMAIL = {"to": ["night@example.org"], "sender": "fedfleet@example.org", "server": "smtp.example.org:587"}
RECIPIENTS = [load(NotifyConfig, {"name": "all", "email": EMAIL, "about": list(KINDS)})]
RECIPIENTS.append(load(NotifyConfig, {"name": "default", "email": EMAIL}))


@pytest.fixture
def control_plane(tmp_path):
    made = Fleet(tmp_path).control_plane
    Outbox(made.store, RECIPIENTS)
    yield made
    made.store.close()


def notified(control_plane):
    """Collect twice, each time as after a restart. An existing recipient must receive none of the new kinds."""
    for _ in range(2):
        (outbox := Outbox(control_plane.store, RECIPIENTS)).collect()
    assert outbox.due("default") == []
    return [(message.kind, message.subject, message.summary, message.action) for message in outbox.due("all")]


def test_rejections_failures_and_the_suspension_are_notified_once_with_their_project(control_plane):
    executions.apply(control_plane, project="icu")
    for state in ("succeeded", "skipped", "cancelled"):
        executions.execute(control_plane, state, project="icu")
    executions.execute(control_plane, "rejected", project="icu", model=2, reason="model 2: sites.accuracy is 0.8")
    for _ in range(MAX_FAILURES):
        executions.execute(control_plane, "failed", project="icu", stage="train", reason="1 site\nonline")
    kinds, subjects, summaries, actions = zip(*notified(control_plane), strict=True)
    assert kinds == ("pipeline.rejected", *["pipeline.failed"] * MAX_FAILURES, "pipeline.suspended")
    assert ({*subjects}, {*actions}) == ({"icu/sepsis"}, {"fl pipeline show sepsis --project icu"})
    assert summaries[0] == "pipeline icu/sepsis, execution 4 was rejected by its gate: model 2: sites.accuracy is 0.8"
    assert summaries[1] == "pipeline icu/sepsis, execution 5 failed in stage train: 1 site online"
    assert summaries[-1].startswith("pipeline icu/sepsis was suspended automatically: 3 executions failed in a row")


def test_a_promotion_is_notified_unless_the_alias_keeps_its_model(control_plane, monkeypatch):
    monkeypatch.setattr(control_plane.actions.models, "_keep_file", lambda *_: None)  # the seeded models have no files
    for _ in range(2):
        control_plane.actions.models.set_alias(control_planes.OPERATOR, "production", 2)
    control_plane.actions.models.roll_back_alias(control_planes.OPERATOR, "production")
    summary = f"{control_planes.OPERATOR.who} promoted model 2 to production, replacing model 1"
    assert notified(control_plane) == [("model.promoted", "default/production", summary, "fl model show 2")]
