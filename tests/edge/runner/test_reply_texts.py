"""A real runner removes row numbers under a version 2 policy, and logs the texts that it sends, whatever wrote them."""

from edge.home import Home
from fl.flower import records
from fl.flower.node import STAGE_RECORD
from tests.support.egress import entries
from tests.support.policies import OPEN, opened
from tests.support.probe_apps import app_of

RAISES = """
from fl.errors import TaskError

@app.train()
def train(message, context):
    raise TaskError("age is 97 in row 141", public="age is too high in row 141")
"""
REPLIES = """
import numpy as np
from fl.flower import records
from fl.flower.secagg.mod import content_of
from fl.protocol.port import Failure, Reply

@app.train()
def train(message, context):
    failure, report = Failure(code="task_failed", reason="a in row 141"), {"refused": ["b in row 141"], "rows": 250}
    found = Reply(
        site="", request=None, failure=failure, report=report, warnings=("c in row 141",), arrays={"w": np.ones(3, "f")}
    )
    return Message(RecordDict({**records.encode_reply(found), **content_of(found)}), reply_to=message)
"""
FIGURES = """
from fl.flower import records
from fl.protocol.port import Reply

@app.train()
def train(message, context):
    found = Reply(
        site="", request=None, num_examples=9, metrics={"loss": 0.5}, sums={"tp": 3.0}, fingerprint="content:9f",
        report={"device": "cpu", "people": 7, "missing": {"age": 5}, "refused": ["a"], "new": 1},
    )
    return Message(records.encode_reply(found, brief=BRIEF), reply_to=message)
"""
OWN_RECORD = """
@app.train()
def train(message, context):
    return Message(RecordDict({"reply": ConfigRecord({"report": "[1]", "failure_reason": 3})}), reply_to=message)
"""


def test_row_numbers_leave_only_if_the_policy_shows_them_and_the_log_has_what_was_sent(make_site):
    site = make_site()
    for policy, where in [(OPEN, "row 141"), (opened("data.row_numbers = false"), "some row")]:
        site.policy.write_text(policy)
        reason = site.ask(app_of(RAISES)).error.reason
        assert reason == entries(Home(site.home))[-1]["error"] == f"age is too high in {where}"

        content, expected = site.ask(app_of(REPLIES)).content, [f"{name} in {where}" for name in "abc"]
        reply = records.decode_reply("", None, content)
        assert [reply.failure.reason, *reply.report["refused"], *reply.warnings] == expected
        assert content[STAGE_RECORD]["failure"] == expected[0]
        assert (reply.report["rows"], reply.arrays["w"].tolist()) == (250, [1, 1, 1])
        assert entries(Home(site.home))[-1]["texts"] == [*expected, expected[0]]
    assert dict(site.ask(app_of(OWN_RECORD)).content["reply"]) == {"report": "[1]", "failure_reason": 3}
    for brief in ("True", "False"):
        site.ask(app_of(FIGURES.replace("BRIEF", brief)))
        assert set(entries(Home(site.home))[-1]["figures"]) == {
            *("number of examples = 9", "loss = 0.5", "metric sums = {'tp': 3.0}", "data checksum = content:9f"),
            *("number of people = 7", "numbers of missing values = {'age': 5}", "new = 1"),
        }
