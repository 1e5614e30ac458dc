"""Errors state their causes, and tagged texts survive rewording."""

import errno
import os

import pytest

from fl import disclosure
from fl.causes import Cause
from fl.data import data_warnings
from fl.data.tables import yes_no
from fl.errors import StorageError
from fl.link import waits
from fl.protocol.tags import Tag, has_tag, with_tag
from fl.report.advice import advice
from fl.report.condition import remedy
from fl.report.summary import RunSummary
from fl.system.files.file_errors import lacks_space, writing
from fl.worker.state_store import ANSWER, DirectoryStore, run_key
from server.actions import pipelines, recovery

RELEASED = """
offline: is not online
unwritable: cannot write /state/events.jsonl: No space left on device
schema_breaks: its schema would break clients: age
schema_unaccepted: its new schema needs the owner's acceptance (fl site model accept risk): age
no_artifact: the centre has no release with the file 0a1b for this site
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
        assert has_tag(text, Tag(name)), line
        assert with_tag(text, Tag(name)) == text


def test_a_reworded_text_has_exactly_its_cause():
    assert not has_tag("new words", *Tag)
    for cause in Tag:
        quoted = f"site oslo: {with_tag('new words', cause)}; see its log"
        assert [other for other in Tag if has_tag(quoted, other)] == [cause]


@pytest.mark.parametrize("name", ["ENOSPC", "EDQUOT", "EISDIR", "EACCES", "EROFS", "EIO"])
def test_only_a_lack_of_space_is_a_full_disk(tmp_path, name):
    number = getattr(errno, name)
    with pytest.raises(StorageError) as caught, writing(tmp_path / "state"):
        raise OSError(number, os.strerror(number))
    is_full = name in ("ENOSPC", "EDQUOT")
    assert lacks_space(caught.value) == is_full
    assert disclosure.public_cause(caught.value) == (Cause.DISK_FULL if is_full else None)
    assert has_tag(caught.value.message, Tag.UNWRITABLE)
    assert caught.value.cause is Cause.UNWRITABLE


def test_a_directory_in_place_of_a_state_file_is_no_reason_to_wait(tmp_path):
    key = f"{run_key('trial')}/{ANSWER}"
    (tmp_path / key).mkdir(parents=True)
    with pytest.raises(StorageError) as caught:
        DirectoryStore(tmp_path).read(key)
    assert isinstance(caught.value.__cause__, IsADirectoryError)
    assert disclosure.public_cause(caught.value) is None


def test_the_texts_of_layers_that_cannot_import_the_causes_still_have_theirs():
    assert has_tag(yes_no.UNDECIDED, Tag.UNDECIDED_VALUE)
    assert has_tag(data_warnings.NO_ACCURACY, Tag.NO_ACCURACY)


def test_the_texts_by_which_stored_rows_are_selected_are_the_released_ones():
    assert recovery.REASON == "the centre was restored from a backup; its operator must run fl server confirm"
    assert pipelines.SUSPENDED_BY_DEFINITION == "its definition sets suspend = true"
    assert waits.DUPLICATE == "another machine uses this site's identity"


@pytest.mark.parametrize("rounds_done", [0, 3])
def test_the_advice_for_an_overdue_site_names_the_limit(rounds_done):
    fix = remedy(None, rounds_done, RunSummary(failure_codes=("overdue",)), is_app=False)
    assert fix.resumes == bool(rounds_done)
    assert "round.deadline_max_s" in fix.first_step
    assert "round.deadline_max_s" in advice("overdue")
