"""All sums of an analysis cover the same rows, whatever happens to its sites or to the centre."""

import dataclasses
import math
import shutil
import signal

import pytest

from fl.aggregation.waiting import suspension
from fl.causes import Cause
from fl.data.column_mapping import SiteTask
from fl.errors import ConfigError, RunError, TooFewSitesError
from fl.journal import events, expected_sites, snapshot
from fl.journal.event_log import Journal, load_state, read
from fl.journal.spool import SUMS as SUMS_DIRECTORY
from fl.protocol.port import Failure
from fl.workflows.analytics import RESULT
from simulations.world.clock import START_TIME_S
from tests.support.rounds.fits import SUMS, TASK, CentralMoments, Study, number_of
from tests.support.rounds.hospitals import TASK as TABULAR
from tests.support.rounds.killed import Killed, in_child, kill_at

pytestmark = pytest.mark.guarantee

LOST = Failure(code="site_lost", reason="the connection was lost")
BOTH = pytest.mark.parametrize("secure", [False, True])


def lose(study, *sites, at, for_s):
    """Take sites offline when they are first asked for a sum."""

    def failure(site, request):
        if site in sites and site not in study.sites.offline and number_of(request) == at:
            study.sites.offline[site] = study.sites.time.now_s + for_s
        return LOST if site not in study.sites.online() else None

    study.sites.failure = failure


def crash_at(study, number):
    def failure(site, request):
        if number_of(request) == number:
            study.sites.failure = lambda site, request: None
            study.sites._due.clear()
            raise Killed

    study.sites.failure = failure
    with pytest.raises(Killed):
        study.serve()


def check_failed(study, error, match):
    with pytest.raises(error, match=match) as raised:
        study.serve()
    state = load_state(study.directory)
    assert state.status == "failed"
    assert state.ended.reason == "; ".join(filter(None, (raised.value.message, raised.value.hint)))
    assert "\n" not in state.ended.reason
    assert (state.measured, state.final_model) == (None, None)
    assert not {RESULT, SUMS_DIRECTORY} & {path.name for path in study.directory.iterdir()}


@BOTH
def test_the_result_names_an_enrolled_site_that_was_offline_at_the_start(tmp_path, secure):
    study = Study(tmp_path, secure=secure)
    Journal.create(study.directory, study.config.to_dict(), clock=study.sites.time.clock()).close()
    expected_sites.save(study.directory, ["site-1", "site-2", "site-3", "site-9"])
    study.serve()
    study.check_result([1, 2, 3])
    assert study.result()["without"] == {"site-9": "is not online"}


@BOTH
def test_a_fit_asks_for_each_sum_once_and_keeps_none(tmp_path, secure):
    study = Study(tmp_path, secure=secure)
    state = study.serve()
    study.check_result([1, 2, 3])
    assert study.sites.asked() == [1, 2, 3]
    assert study.result()["rows_dropped"] == sum(table.crp.isna().sum() for table in study.tables) > 0
    assert state.final_model.origin == "custom"
    assert not (study.directory / SUMS_DIRECTORY).exists()


@BOTH
@pytest.mark.parametrize("at", [1, 2])
def test_a_lost_site_is_waited_for(tmp_path, secure, at):
    study = Study(tmp_path, secure=secure)
    lose(study, "site-2", at=at, for_s=200)
    study.serve()
    study.check_result([1, 2, 3])
    assert study.sites.asked() == sorted([1, 2, 3, at])


@BOTH
def test_a_site_with_a_full_disk_is_waited_for(tmp_path, secure):
    study, full = (
        Study(tmp_path, secure=secure),
        Failure(code="task_failed", reason="a disk is full or is not writable", cause=Cause.DISK_FULL),
    )
    study.sites.failure = lambda site, request: (
        full if (site, number_of(request)) == ("site-2", 2) and study.sites.time.now_s < 200 else None
    )
    study.serve()
    study.check_result([1, 2, 3])
    assert study.sites.time.now_s >= 200


@BOTH
@pytest.mark.parametrize("at", [1, 2])
def test_a_sum_is_repeated_after_a_passing_error(tmp_path, secure, at):
    study, errors = Study(tmp_path, secure=secure), [Failure(code="task_failed", reason="OSError")] * 2
    study.sites.failure = lambda site, request: (
        errors.pop() if errors and (site, number_of(request)) == ("site-2", at) else None
    )
    study.serve()
    study.check_result([1, 2, 3])
    assert not errors


def test_a_site_that_is_lost_without_a_reply_is_not_waited_for_until_the_deadline(tmp_path):
    study = Study(tmp_path)
    lose(study, "site-2", at=2, for_s=math.inf)
    replies = study.sites.replies
    study.sites.replies = lambda timeout_s: (reply for reply in replies(timeout_s) if not reply.failure)
    check_failed(study, TooFewSitesError, "site-2: is not online")
    # round.rejoin_s and the 8 days of round.outage_wait_s, polled once a minute
    assert 60 <= study.sites.time.now_s - 8 * 86_400 <= 180


def test_a_site_that_stays_away_fails_the_fit_and_resuming_starts_again(tmp_path):
    study = Study(tmp_path, round={"wait_s": 600.0})
    lose(study, "site-2", at=2, for_s=700)
    check_failed(
        study, TooFewSitesError, "sum 2 of the analysis needs all 3 sites of its first sum; site-2: is not online"
    )
    assert 600 <= study.sites.time.now_s < 700
    study.sites.time.advance(700)
    study.serve()
    study.check_result([1, 2, 3])
    assert (
        len({reply.request.options["question"]["fit"] for reply in study.sites.seen if number_of(reply.request)}) == 2
    )


@pytest.mark.parametrize("lost", [["site-7"], ["site-6", "site-7"]])
@pytest.mark.parametrize("stage", ["advertise", "share", "mask"])
@pytest.mark.parametrize("number", [1, 2])
def test_a_masked_sum_that_lacks_a_site_is_never_unmasked(tmp_path, lost, stage, number):
    study = Study(tmp_path, sites=7, secure=True, round={"attempts": 1})

    def stages():
        return [reply.request.stage for reply in study.sites.seen if reply.site == "site-1"]

    def failure(site, request):
        return LOST if site in lost and request.stage == stage and stages().count("unmask") == number - 1 else None

    study.sites.failure = failure
    check_failed(study, TooFewSitesError, "site-7: the connection was lost")
    assert stages().count("agree") == stages().count("unmask") == number - 1


def test_a_site_that_is_lost_after_it_sent_its_vector_is_in_the_sum(tmp_path):
    study = Study(tmp_path, sites=4, secure=True)
    study.sites.failure = lambda site, request: LOST if (site, request.stage) == ("site-4", "unmask") else None
    study.serve()
    study.check_result([1, 2, 3, 4])
    assert (study.sites.asked(), study.result()["without"]) == ([1, 2, 3], {})


def test_a_site_that_keeps_failing_is_asked_as_often_as_round_attempts_allows(tmp_path):
    study, crashed = Study(tmp_path), Failure(code="task_crashed", reason="out of memory")
    study.sites.failure = lambda site, request: crashed if (site, number_of(request)) == ("site-3", 2) else None
    check_failed(study, TooFewSitesError, "site-3: out of memory")
    assert study.sites.asked() == [1, 2, 2, 2]


@BOTH
@pytest.mark.parametrize("at", [1, 3])
def test_a_refusal_fails_the_fit_at_once_with_the_reason(tmp_path, secure, at):
    study, refusal = Study(tmp_path, secure=secure), Failure(code="refused", reason="too many sums")
    study.sites.failure = lambda site, request: refusal if (site, number_of(request)) == ("site-3", at) else None
    check_failed(study, TooFewSitesError, "site-3: too many sums")
    assert (study.sites.asked(), study.sites.time.now_s) == (list(range(1, at + 1)), 0)


def test_a_site_with_invalid_data_fails_the_fit_before_any_sum(tmp_path):
    study = Study(tmp_path)
    study.write("site-2", study.tables[1].assign(age=-1))
    check_failed(study, TooFewSitesError, "needs 3 sites, but only 2 can take part; site-2: .*age has a negative value")
    assert study.sites.asked() == []


@BOTH
def test_a_lower_quorum_leaves_out_the_sites_that_cannot_begin(tmp_path, secure):
    study = Study(tmp_path, sites=5, secure=secure, analysis={"quorum": 3})
    study.write("site-2", study.tables[1].assign(age=-1))
    refusal = Failure(code="refused", reason="too few rows")
    study.sites.failure = lambda site, request: refusal if site == "site-4" and number_of(request) else None
    study.serve()
    study.check_result([1, 3, 5])
    assert list(study.result()["without"]) == ["site-2", "site-4"]


def test_a_lower_quorum_does_not_apply_after_the_first_sum(tmp_path):
    study = Study(tmp_path, analysis={"quorum": 2})
    lose(study, "site-2", at=2, for_s=math.inf)
    check_failed(study, TooFewSitesError, "site-2: is not online")


def test_a_listed_site_is_waited_for_before_the_first_sum(tmp_path):
    study = Study(tmp_path, round={"sites": ["site-1", "site-2", "site-3"]})
    study.sites.offline["site-3"] = 250
    study.serve()
    study.check_result([1, 2, 3])


@BOTH
@pytest.mark.parametrize("cause", [Cause.TRAINING_WINDOW, Cause.APPROVAL])
@pytest.mark.parametrize("at", [0, 2])
def test_training_windows_and_approvals_are_waited_for_without_using_attempts(tmp_path, secure, cause, at):
    study, has_begun = Study(tmp_path, secure=secure, round={"attempts": 1}), []

    def failure(site, request):
        has_begun.extend([True] * (number_of(request) == at))
        is_closed = site == "site-2" and has_begun and study.sites.time.now_s < 1000
        return (
            Failure(code="refused", reason="not now", cause=cause, until_s=START_TIME_S + 1000) if is_closed else None
        )

    study.sites.failure = failure
    study.serve()
    study.check_result([1, 2, 3])
    assert study.sites.time.now_s >= 1000


def test_a_waiting_fit_is_suspended_and_continues_at_the_same_sum(tmp_path):
    study = Study(tmp_path, sites=4)
    study.sites.offline["site-4"] = 30
    Journal.create(study.directory, study.config.to_dict()).close()
    suspension.permit(study.directory)
    lose(study, "site-2", at=3, for_s=200)
    suspended = study.serve().suspended
    assert (suspended.cause, suspended.online) == ("sites", 3)  # the scheduler counts the new site too
    study.sites.time.advance(200)
    study.serve()
    study.check_result([1, 2, 3])
    assert study.sites.asked() == [1, 2, 3, 3]


@BOTH
@pytest.mark.parametrize("change", ["value", "row", "order"])
def test_changed_data_fails_the_fit_but_reordered_rows_do_not(tmp_path, secure, change):
    study = Study(tmp_path, secure=secure)
    table = study.tables[0]
    changed = {"value": table.assign(crp=table.crp + 1), "row": table.dropna()[1:], "order": table[::-1]}[change]
    crash_at(study, 3)
    study.write("site-1", changed)
    if change != "order":
        check_failed(study, RunError, "a site's data changed during the fit, between sums 2 and 3")
        study.tables[0] = changed
    study.serve()
    study.check_result([1, 2, 3])
    assert "warnings" not in study.result()


@BOTH
def test_a_resumed_fit_waits_for_its_own_sites_and_ignores_a_new_one(tmp_path, secure):
    study = Study(tmp_path, sites=4, secure=secure)
    study.sites.offline["site-4"] = math.inf
    crash_at(study, 3)
    study.sites.offline = {"site-2": 200}
    study.serve()
    study.check_result([1, 2, 3])
    assert study.sites.asked() == [1, 2, 3]
    assert not [reply for reply in study.sites.seen if reply.site == "site-4"]


@BOTH
def test_a_fit_continues_from_a_backup_that_the_sites_are_ahead_of(tmp_path, monkeypatch, secure):
    study = Study(tmp_path, secure=secure)
    monkeypatch.setattr(snapshot, "MAX_OPEN_SUMS", 1)
    crash_at(study, 3)
    backup = {path: file.read(size) for path, file, size in snapshot.files(study.directory)}
    study.serve()
    expected = study.result()
    shutil.rmtree(study.directory)
    for path, content in backup.items():
        (study.directory / path).parent.mkdir(parents=True, exist_ok=True)
        (study.directory / path).write_bytes(content)
    snapshot.mark_restored(study.directory, load_state(study.directory).created_at.timestamp() + 60)
    study.serve()
    assert (study.result(), study.sites.asked()) == (expected, [1, 2, 3, 3])


def test_a_stopped_fit_continues_at_its_next_sum(tmp_path):
    study = Study(tmp_path)
    crash_at(study, 3)
    with Journal(study.directory) as journal:
        journal.append(events.RunEnded(status="stopped", reason="stop requested"))
    study.serve()
    assert study.sites.asked() == [1, 2, 3]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("secure", "stride"), [(False, 1), (True, 11)])
def test_killed_at_a_durable_step_a_fit_repeats_at_most_one_sum_and_has_the_same_result(tmp_path, secure, stride):
    options = {"secure": secure, "task": TASK | {"group": "patient"}, "holdout": {"fraction": 0.3}}
    undisturbed = Study(tmp_path / "undisturbed", **options)
    digest, step = undisturbed.serve().model_digest, 0
    while step := step + stride:
        study = Study(tmp_path / str(step), **options)
        Journal.create(study.directory, study.config.to_dict()).close()
        child = in_child(lambda step=step, study=study: (kill_at(step), study.serve()))
        child.join(60)
        if child.exitcode == 0:
            break
        assert child.exitcode == -signal.SIGKILL, step
        done = len(load_state(study.directory).sums.get("measure", ()))
        assert study.serve().model_digest == digest, step
        assert study.result() == undisturbed.result(), step
        assert study.sites.asked() == list(range(done + 1, SUMS + 1)), step
        assert sum(isinstance(record.event, events.ModelCompleted) for record in read(study.directory)) == 1
        assert not [*study.directory.rglob("*.part"), *study.directory.glob(SUMS_DIRECTORY)], step
    assert step > 40, "the steps that can be killed are not counted"
    assert undisturbed.result()["evaluation"]["rows"] > 0


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("key", r"the analysis CentralMoments failed at the centre in fits.py, line \d+: KeyError: 'total'"),
        ("result", "workflow must return Estimates, not NoneType"),
        ("model", "the model of the analysis cannot be stored: .*centre"),
    ],
)
def test_a_mistake_in_a_custom_analysis_fails_the_run_with_one_line(tmp_path, mistake, message):
    check_failed(Study(tmp_path, task=TASK | {"mistake": mistake}), RunError, message)


def test_a_custom_task_that_is_no_analysis_is_refused(tmp_path):
    study = Study(tmp_path, task=TABULAR | {"name": "fl.tasks.builtin.tabular:Tabular"})
    check_failed(study, ConfigError, "is not derived from fl.analyses.Analysis")


def test_training_cannot_start_from_the_model_of_an_analysis(tmp_path):
    study = Study(tmp_path / "fit")
    study.serve()
    training = Study(tmp_path / "training")
    model = study.directory / "rounds/0000/model.safetensors"
    training.config = type(study.config).from_dict({"task": TABULAR, "run": {"initial_model": str(model)}})
    with pytest.raises(ConfigError, match=r"run.initial_model is the model of an analysis \(custom\)"):
        training.serve()


def test_a_site_reads_its_table_once_for_all_sums_unless_its_settings_change(tmp_path, monkeypatch):
    study, numbers, reads, read_rows = Study(tmp_path), [], [], CentralMoments.read

    def count(analysis, site, part="training"):
        reads.append((site.id, numbers[-1]))
        return read_rows(analysis, site, part)

    def change_settings(site, request):
        numbers.append(number_of(request))
        if (site, numbers[-1]) == ("site-2", 3):
            worker = study.sites.workers[site]
            changed = dataclasses.replace(worker.site, task=SiteTask(missing_values=(-1,)))
            study.sites.workers[site] = dataclasses.replace(worker, site=changed)

    study.sites.failure = change_settings
    monkeypatch.setattr(CentralMoments, "read", count)
    study.serve()
    assert [it for it in reads if it[1]] == [("site-1", 1), ("site-2", 1), ("site-3", 1), ("site-2", 3)]
