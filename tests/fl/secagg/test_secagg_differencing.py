"""The history of trainings in a site's ledger stays small, and keeps what other runs most likely repeat."""

from edge.backup import merging
from fl.secagg import differencing
from fl.secagg.differencing import MAX_ITEMS, MAX_SUBJECTS, UPDATE, TrainingSums
from fl.secagg.ledger import Ledger


def sums_of(run, number, cohort=tuple("abc")):
    return TrainingSums(run, cohort, (differencing.training_subject(UPDATE, "icu", f"{run} {number}".encode()),))


def test_a_long_run_keeps_its_first_and_its_latest_models():
    (kept,) = differencing.merged(sums_of("long", number) for number in range(5000))
    assert len(kept.subjects) == MAX_SUBJECTS
    assert {*sums_of("long", 0).subjects, *sums_of("long", 4999).subjects} < set(kept.subjects)


def test_a_run_with_sampled_cohorts_does_not_displace_the_start_of_other_runs():
    sampled = [sums_of("sampled", number, tuple(f"site-{number + it}" for it in range(20))) for number in range(2000)]
    kept = differencing.merged([sums_of("old", 0), *sampled])
    assert sum(len(sums.cohort) + len(sums.subjects) for sums in kept) <= MAX_ITEMS
    assert [*kept[:2], kept[-1]] == [sums_of("old", 0), sampled[0], sampled[-1]]


def test_many_runs_displace_the_oldest():
    history = [sums_of(f"run-{number}", 0) for number in range(10_000)]
    kept = differencing.merged(history)
    assert kept == history[-MAX_ITEMS // 4 :]
    assert len(Ledger(trainings=kept).encode()) < 256 * 1024


def test_a_restored_ledger_has_the_trainings_of_both_copies():
    ours = Ledger(trainings=[sums_of("first", 0), sums_of("second", 0)])
    theirs = Ledger.decode(Ledger(trainings=differencing.merged([sums_of("first", 0), sums_of("first", 1)])).encode())
    assert merging._union(ours, theirs).trainings == [*theirs.trainings, sums_of("second", 0)]


def test_all_sums_of_a_run_are_recognised_as_its_own():
    created = "2027-01-06T05:00:00+00:00"
    assert differencing.run_of(f"heart {created}") == differencing.run_of(f"measure 0.1 2 {created} heart")
    assert differencing.run_of(f"heart {created}") != differencing.run_of(f"lung {created}")
