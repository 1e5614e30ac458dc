"""Causes survive rewording, and are derived from the texts of stored journals."""

import errno
import os
import re

import pytest

from fl import disclosure
from fl.data import data_warnings
from fl.data.tables import _yes_no
from fl.errors import StorageError
from fl.flower.wire import messages
from fl.link import waits
from fl.protocol._causes import Cause, has_cause, split_retry_time, study_of, with_cause, with_retry_time
from fl.protocol.approval import is_pending, pending_study
from fl.report.advice import advice
from fl.report.condition import remedy
from fl.report.summary import RunSummary
from fl.system._file_errors import lacks_space, writing
from fl.worker.state_store import ANSWER, DirectoryStore, run_key
from server.actions import pipelines, recovery
from tests.fl.flower.test_refusals import failure_of

RELEASED = """
approval: waiting for the owner's approval of study 0a1b, whose approval has expired
decided: the owner has decided on the study
training_window: refused by the policy of site oslo: outside hours.work of this site's policy; the next starts Mon 22:00
training_window: its training window does not cover the 60 min of a round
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
deadline: the deadline of 120 s had passed
lingered: the quorum had answered
all_settled: every site replied
budget_spent: the privacy budget is spent
unavailable: round 30: 0 of 2 needed sites answered in 3 attempts
unavailable: round 1: 1 site online, 2 needed, after 300 s
unavailable: crashed 6 times in round 2, last cause: its ServerApp exited unexpectedly
needs_upgrade: round 1: 1 site online, 2 needed, after 300 s; lyon needs an upgrade
unwritable: cannot write for 300 s: the centre's disk is full
not_finite: the model has non-finite values
awaits_limits: the owner's limits: outside hours.work
awaits_upload: 12 KiB of replies to reach the centre
awaits_space: disk space: the disk of the state directory is full
awaits_supernode: the SuperNode to call
awaits_centre: the centre to let it in
awaits_centre: the centre: connection refused
duplicate: another machine uses this site's identity, and was connected first
run_over: the run is over
not_needed: message 0a1b already has another reply
not_needed: site oslo has no message of run 7
schema_breaks: its schema would break clients: age
schema_unaccepted: its new schema needs the owner's acceptance (fl site model accept risk): age
no_artifact: the centre has no release with the file 0a1b for this site
no_artifact: no artifact 0a1b
maintenance_window: outside its window, Sat 02:00-04:00
revoked: the site is revoked: remove it from the fleet file
clipped: secure aggregation clipped updates: 3 values in round 1
undecided_value: task.value_map does not say what 1 means in column ill
no_accuracy: the model's outputs have no accuracy; set privacy.metric_limits = { loss = 5.0 }
own_units: each model's loss is in units of its own target_std; compare mae or rmse instead
rounded_times: Times (days) are rounded up to multiples of 7 and censored at 364.
rounded_entries: Warning: survival may be overstated and the unstratified log-rank test biased.
merged_times: Times are merged into periods with at least 5 events (analysis.min_cell).
merged_classes: such a class is counted as the largest one, so balanced class weights and class counts are approximate
"""


def test_a_released_text_has_its_cause_and_is_sent_unchanged():
    for line in RELEASED.strip().splitlines():
        name, text = line.split(": ", 1)
        assert has_cause(text, Cause(name)), line
        assert with_cause(text, Cause(name)) == text


def test_a_reworded_text_has_exactly_its_cause():
    assert not has_cause("new words", *Cause)
    for cause in Cause:
        quoted = f"site oslo: {with_cause('new words', cause)}; see its log"
        assert [other for other in Cause if has_cause(quoted, other)] == [cause]


def test_a_long_reworded_refusal_reaches_the_run_with_its_cause_and_time(tmp_path):
    reason = with_cause("nobody has looked at study 0a1b: " + "x" * 1000, Cause.APPROVAL)
    sent = with_retry_time(reason, 86_400.0)
    assert re.search(r" \[again from 1970-01-02T00:00:00Z\]$", sent)
    assert split_retry_time(sent) == (reason, 86_400.0)
    failure = failure_of(tmp_path, messages.REFUSED, sent)
    assert (len(failure.reason), failure.until_s) == (256, 86_400.0)
    assert is_pending(failure.reason)
    assert pending_study(failure.reason) == "0a1b"


def test_only_the_owners_refusals_name_a_study():
    assert study_of("the owner rejected study 0a1b: too broad") == "0a1b"
    assert study_of("the file of study 0a1b is damaged") == ""
    assert pending_study("the owner rejected study 0a1b") == ""


@pytest.mark.parametrize("name", ["ENOSPC", "EDQUOT", "EISDIR", "EACCES", "EROFS", "EIO"])
def test_only_a_lack_of_space_is_a_full_disk(tmp_path, name):
    number = getattr(errno, name)
    with pytest.raises(StorageError) as caught, writing(tmp_path / "state"):
        raise OSError(number, os.strerror(number))
    is_full = name in ("ENOSPC", "EDQUOT")
    assert lacks_space(caught.value) == is_full
    assert has_cause(disclosure.public(caught.value), Cause.DISK_FULL) == is_full
    assert has_cause(caught.value.message, Cause.UNWRITABLE)


def test_a_directory_in_place_of_a_state_file_is_no_reason_to_wait(tmp_path):
    key = f"{run_key('trial')}/{ANSWER}"
    (tmp_path / key).mkdir(parents=True)
    with pytest.raises(StorageError) as caught:
        DirectoryStore(tmp_path).read(key)
    assert isinstance(caught.value.__cause__, IsADirectoryError)
    assert not has_cause(disclosure.public(caught.value), *Cause)


def test_the_texts_of_layers_that_cannot_import_the_causes_still_have_theirs():
    assert has_cause(_yes_no.UNDECIDED, Cause.UNDECIDED_VALUE)
    assert has_cause(data_warnings._NO_ACCURACY, Cause.NO_ACCURACY)


def test_the_texts_by_which_stored_rows_are_selected_are_the_released_ones():
    assert recovery.REASON == "the centre was restored from a backup; its operator must run fl server confirm"
    assert pipelines.SUSPENDED_BY_DEFINITION == "its definition sets suspend = true"
    assert waits._SPACE == "disk space: "


@pytest.mark.parametrize("rounds_done", [0, 3])
def test_the_advice_for_an_overdue_site_names_the_limit(rounds_done):
    fix = remedy("", rounds_done, RunSummary(failure_codes=("overdue",)), is_app=False)
    assert fix.resumes == bool(rounds_done)
    assert "round.deadline_max_s" in fix.first_step
    assert "round.deadline_max_s" in advice("overdue")
