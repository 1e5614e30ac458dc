"""The incremental breakdown by site equals what the report derives from the whole journal."""

import dataclasses

import pytest

from fl.journal import events
from fl.journal.event_log import Journal, read
from fl.journal.state import RunState
from fl.report import breakdown
from fl.report.breakdown import Breakdown, Tracker
from fl.report.facts.gather import gather
from fl.report.render import view
from tests.support import ingest, journals
from tests.support.rounds.simulator import federation


def assert_as_in_the_report(found, facts):
    assert found.rounds == tuple(entry.number for entry in facts.rounds)
    assert [(site.name, site.cells, site.asked) for site in found.sites] == [
        (site.name, view.strip(site, facts.rounds).letters, site.asked) for site in facts.sites
    ]
    assert {(key, *point) for key, points in found.ranges.items() for point in points} == {
        (f"{place}/{name}", entry.number, lowest, measured.highest[name])
        for entry in facts.rounds
        for place, measured in entry.measured.items()
        for name, lowest in measured.lowest.items()
    }


def with_discarded_rounds(folder):
    """A run whose last three rounds, and the evaluation before them, are discarded; one is then repeated."""
    directory = ingest.a_journal(folder, rounds=5)
    with Journal(directory, durable=False) as journal:
        journal.append(events.RoundsDiscarded(last_round=2, with_evaluation=True))
        evaluation = {"round": 2, "num_examples": 3, "metrics": {"loss": 7.0}}
        journal.append(events.EvaluationOpened(round=2, cohort=ingest.SITES[:2], deadline_s=9.0))
        journal.append(events.EvaluationLanded(site=ingest.SITES[0], waited_s=0.5, **evaluation))
        journal.append(events.Evaluated(at="sites", sites=1, **evaluation))
    return directory


def with_a_failing_site(folder):
    sites = federation(site_2=journals.failing("no GPU", rounds=(2,)))
    return journals.journal(folder / "run", sites, rounds=4, evaluation={"sites_every": 1})


@pytest.mark.parametrize(
    "write",
    [ingest.a_journal, with_a_failing_site, lambda folder: journals.killed_in_round_two(folder / "run", spoil=True)],
    ids=["late replies and retries", "a failing site", "a corrupted update"],
)
def test_after_each_journal_line_the_breakdown_is_that_of_the_report(tmp_path, write):
    directory = write(tmp_path)
    records, state = read(directory), RunState()
    tracker = Tracker(state)
    for count, record in enumerate(records, 1):
        state.apply(record)
        tracker.apply(record)
        assert_as_in_the_report(tracker.breakdown(), gather(directory, records[:count]))
    found = breakdown.rebuild(directory)
    assert found == tracker.breakdown()
    assert [(site.num_examples, site.metrics) for site in found.sites] == [
        (site.num_examples, site.metrics) for site in gather(directory).sites
    ]


def test_discarded_rounds_leave_the_grid_and_the_bands(tmp_path):
    directory = with_discarded_rounds(tmp_path)
    found, facts = breakdown.rebuild(directory), gather(directory)
    assert (found.rounds, found.ranges) == ((1, 2), {"sites/loss": ((1, 1.0, 1.0), (2, 7.0, 7.0))})
    assert [site.cells for site in found.sites] == [view.strip(site, facts.rounds).letters for site in facts.sites]


def test_of_many_sites_those_that_missed_the_most_rounds_are_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(breakdown, "MAX_SITES", 1)
    found = breakdown.rebuild(with_a_failing_site(tmp_path))
    assert (found.num_sites, [(site.name, site.cells) for site in found.sites]) == (4, [("site-2", "afaa")])


def test_a_reply_to_a_released_request_does_not_change_the_grid(tmp_path, monkeypatch):
    directory = ingest.a_journal(tmp_path)
    before = breakdown.rebuild(directory)
    site, at = next((site.name, at) for at in range(4) for site in before.sites if site.cells[at] == "e")
    with Journal(directory, durable=False) as journal:
        journal.append(events.ReplyLate(round=at + 1, phase="train", site=site))
    assert next(row.cells[at] for row in breakdown.rebuild(directory).sites if row.name == site) == "l"
    monkeypatch.setattr(breakdown, "MAX_UNANSWERED", 0)
    assert breakdown.rebuild(directory) == dataclasses.replace(before, lines=before.lines + 1)


@pytest.mark.parametrize("damage", [b"", b"[]", b'{"lines": 1}', b"\xff"])
def test_a_damaged_file_counts_as_missing(tmp_path, damage):
    saved = Breakdown(lines=3, rounds=(1,), ranges={"sites/loss": ((1, 0.5, 0.7),)})
    saved.save(tmp_path)
    assert Breakdown.load(tmp_path) == saved
    (tmp_path / breakdown.FILE).write_bytes(damage)
    assert Breakdown.load(tmp_path) is None
