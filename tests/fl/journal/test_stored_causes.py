"""An event's cause is a field. Only a line of an earlier release gets it from the wording."""

import dataclasses

import pytest

from fl.causes import Cause, Reason
from fl.errors import JournalError
from fl.journal import events, upgrade
from fl.journal.app_run import AppRun
from fl.journal.event_log import read

AT = {"round": 1, "attempt": 1}
OTHER_FIELDS = {
    "site_waits": {**AT, "phase": "train", "site": "oslo", "until_s": 0.0},
    "reply_failed": {**AT, "phase": "train", "site": "oslo", "code": "refused", "waited_s": 0.0},
    "round_closed": {**AT, "survivors": [], "missing": []},
    "round_abandoned": {**AT, "landed": 0, "quorum": 1},
    "run_ended": {"status": "failed"},
}
RELEASED = {
    "site_waits": """
approval: waiting for the owner's approval of study 0a1b, whose approval has expired
decided: the owner has decided on the study
training_window: refused by the policy of site oslo: outside hours.work of this site's policy; the next starts Mon 22:00
training_window: its training window does not cover the 60 min of a round
""",
    "reply_failed": """
disk_full: a disk is full or is not writable
disk_full: the message cannot be written to the site's disk
disk_full: cannot write the app's files to the site's disk: No space left on device
disk_full: the site cannot write the reply or its egress log entry; see the site's log
disk_full: the round needs 2 GiB of disk, and 1 GiB are free
ranges: the site's policy has secagg.max_clip = 8.0, the centre proposes 16.0
restarted: the site's runner was restarted while it was handling this message
restarted: the site was restarted while it was processing this message
offline: was offline
offline: is not online
unmasked: waiting for the owner's approval of study 0a1b: the site's own results would leave it unmasked
owner: its privacy ledger was rolled back [cause: owner]
no_room: waits for a free GPU [cause: no_room]
state_missing: its state of round 2 is missing or damaged
revoked: the site is revoked
""",
    "round_closed": """
deadline: the deadline of 120 s had passed
lingered: the quorum had answered
all_settled: every site replied
budget_spent: the privacy budget is spent
""",
    "run_ended": """
unavailable: round 30: 0 of 2 needed sites answered in 3 attempts
unavailable: round 1: 1 site online, 2 needed, after 300 s
unavailable: crashed 6 times in round 2, last cause: its ServerApp exited unexpectedly
needs_upgrade: round 1: 1 site online, 2 needed, after 300 s; lyon needs an upgrade
unwritable: cannot write for 300 s: the centre's disk is full
not_finite: the model has non-finite values
final_step: all rounds are complete, but a final step has failed: 1 site online, 2 needed
""",
    "round_abandoned": """
out_of_range: an update exceeds the proposed ranges at a
over_cap: the weight exceeds the counted cap at b
range_and_cap: an update exceeds the proposed ranges at a, and the weight exceeds the counted cap at b
lost_contributors: after dropouts, a metric might have fewer than three contributors [cause: lost_contributors]
""",
}


def old_event(kind, text):
    return events.from_dict(kind, OTHER_FIELDS[kind] | {"because" if kind.startswith("round") else "reason": text})


def written_and_read(directory, written):
    with AppRun(app="ada/app").create_journal(directory, durable=False) as journal:
        for event in written:
            journal.append(event)
    return [record.event for record in read(directory)][-len(written) :]


@pytest.mark.parametrize("kind", RELEASED)
def test_a_released_text_has_its_cause(kind):
    for line in RELEASED[kind].strip().splitlines():
        name, text = line.split(": ", 1)
        assert old_event(kind, text).cause is Cause(name), line
    assert old_event(kind, "other words").cause is None


def test_an_old_suspension_has_its_causes_and_studies():
    reasons = {
        "a": "waiting for the owner's approval of study 0a1b",
        "b": "waits for a free GPU [cause: no_room]",
        "c": "",
    }
    event = events.from_dict("run_suspended", {"cause": "approval", "reasons": reasons, "opens_s": {}, "needed": 1})
    assert [event.reason_of(site) for site in "abc"] == [
        Reason(reasons["a"], Cause.APPROVAL, study="0a1b"),
        Reason("waits for a free GPU", Cause.NO_ROOM),
        Reason(""),
    ]


def test_the_wording_of_a_new_line_decides_nothing(tmp_path):
    reason = "outside hours.work, past the deadline, and too few sites are online"
    written = [
        dataclasses.replace(old_event(kind, reason), cause=cause)
        for kind in ("site_waits", "reply_failed", "run_ended")
        for cause in (None, Cause.DISK_FULL)
    ]
    for causes in ({}, {"a": Cause.OWNER}):
        written.append(events.RunSuspended(cause="sites", reasons={"a": reason}, causes=causes, opens_s={}, needed=1))
    found = written_and_read(tmp_path / "run", written)
    assert found == written
    assert found[-1].causes["a"] is Cause.OWNER


def test_an_unknown_cause_is_refused():
    with pytest.raises(JournalError, match="run_ended"):
        events.from_dict("run_ended", {"status": "failed", "reason": "", "cause": "of_a_later_release"})


def test_the_declines_in_an_apps_old_counters_become_causes():
    stored = ["an update exceeds the proposed ranges at a", "over_cap"]
    assert list(map(upgrade.decline_cause, stored)) == [Cause.OUT_OF_RANGE, Cause.OVER_CAP]
