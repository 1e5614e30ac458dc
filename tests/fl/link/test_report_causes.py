"""A report's causes are fields from closed sets, and no text decides them."""

import json

import pytest

from fl.causes import Cause
from fl.config.records import as_record
from fl.link.report import Refused, SiteReport, from_json
from fl.link.waits import GiveUp, Wait

REFUSED = {"reason": "outside hours.work", "count": 1, "last_s": 1.0, "run_id": 7}


def test_the_causes_reach_the_centre():
    sent = SiteReport(
        waits_for="new words",
        wait=Wait.SPACE,
        refused=(Refused(**REFUSED, cause=Cause.TRAINING_WINDOW),),
        given_up=("a", "b", "c"),
        given_up_causes=(GiveUp.FAILED, GiveUp.NOT_NEEDED, GiveUp.FAILED),
    )
    received = from_json(sent.to_json())
    assert received == sent
    assert received.wait is Wait.SPACE
    assert (received.undelivered(), received.undelivered(1)) == (("a", "c"), ("c",))


def test_a_report_with_only_texts_is_accepted_without_causes():
    texts = {"waits_for": "disk space: full", "given_up": ["the run is over"], "refused": [REFUSED]}
    report = from_json(json.dumps({"version": 1, "facts": {"fedfleet": "0.5.0"}, **texts}))
    assert (report.revision, report.wait, report.refused[0].cause) == (1, Wait.BLOCKED, None)
    assert report.undelivered() == ()


@pytest.mark.parametrize("stated", ["patient 4711", "revoked", "", 7, ["space"], None])
def test_an_unknown_cause_is_dropped(stated):
    values = {"waits_for": "x", "wait": stated, "given_up_causes": [stated], "refused": [REFUSED | {"cause": stated}]}
    report = from_json(json.dumps(values))
    assert (report.wait, report.given_up_causes, report.refused[0].cause) == (Wait.BLOCKED, (GiveUp.FAILED,), None)


def test_a_refusal_in_the_status_file_has_its_cause():
    assert as_record(Refused, REFUSED | {"cause": "training_window"}).cause == Cause.TRAINING_WINDOW
    assert as_record(Refused, REFUSED).cause is None
