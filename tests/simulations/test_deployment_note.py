"""A simulation stays unmasked unless its file asks, and says when a centre would refuse the file."""

import pytest

from fl.journal.event_log import load_config
from simulations import simulate

RUN = {"task": {"name": "digits", "network": "linear"}, "run": {"rounds": 1}, "engine": {"workers": 1}}


def notes(caplog):
    return [message for message in caplog.messages if "a centre would refuse" in message]


@pytest.mark.parametrize(
    ("tables", "sites", "cause"),
    [
        ({"strategy": {"name": "median"}}, 3, "median needs each site's update"),
        ({"round": {"encoding": "float16"}}, 3, "round.encoding is float16"),
        ({}, 2, "at least 3 sites, but only 2"),
    ],
)
def test_the_note_has_the_cause_and_the_line_that_settles_it(tmp_path, caplog, tables, sites, cause):
    simulate(RUN | tables, tmp_path / "run", sites=sites)
    (note,) = notes(caplog)
    assert cause in note
    assert "secagg = false" in note
    caplog.clear()
    simulate(RUN | tables | {"secagg": False}, tmp_path / "run", sites=sites)  # which is still the same run
    assert not notes(caplog)


def test_a_file_that_can_be_masked_runs_unmasked_without_a_note(tmp_path, caplog):
    simulate(RUN, tmp_path / "run", sites=3)
    assert "secagg" not in load_config(tmp_path / "run")
    assert not notes(caplog)
