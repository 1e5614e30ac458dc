"""The soak's schedule is reproducible, and its checks find planted faults."""

import contextlib
import re
import shutil

import pytest
from safetensors.numpy import load_file, save_file

from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal, load_state
from server.client import Client
from tests.support import control_planes, egress, journals
from tests.support.soak import checks, leaks, monitoring, schedule
from tests.support.soak.__main__ import describe_failure
from tests.support.soak.runner import Problems


@pytest.fixture(scope="module")
def twin(tmp_path_factory):
    """Three rounds with four sites."""
    return journals.journal(tmp_path_factory.mktemp("soak") / "twin")


@pytest.fixture
def run(twin, tmp_path):
    return shutil.copytree(twin, tmp_path / "server" / "runs" / "run")


def faults_of(seed, count):
    return [fault for burst in schedule.draw(seed, count, "postgresql") for fault in burst]


@pytest.mark.parametrize("count", [1, 12, 150])
def test_the_seed_decides_the_schedule(count):
    assert faults_of(1, count) == faults_of(1, count) != faults_of(2, count)
    assert len(faults_of(1, count)) == count


def test_a_long_soak_has_every_kind_of_fault():
    def kinds(faults):
        return {(fault.action, fault.host[:4], fault.target, fault.duration_s is None) for fault in faults}

    assert kinds(faults_of(1, 150)) == kinds(faults_of(2, 2000))


def test_each_lasting_fault_has_a_shipped_alert():
    shipped = {rule["alert"] for group in monitoring.scaled_rules()["groups"] for rule in group["rules"]}
    queries = [monitoring.alert_of(fault) for fault in faults_of(1, 150) if fault.duration_s is None]
    assert set() < set(re.findall(r"Fedfleet\w+", " ".join(queries))) <= shipped


@pytest.mark.parametrize(("kind", "change"), [("plain", 1e-6), ("app", 1e-6), ("secure", 1e-3)])
def test_a_changed_model_is_found(run, twin, kind, change):
    assert not any(checks.check_result(kind, run, twin))
    path = model_path(run, 3)
    save_file({name: tensor + change for name, tensor in load_file(path).items()}, path)
    assert any(checks.check_result(kind, run, twin))


def test_an_unfinished_run_and_a_lost_round_are_found(run, twin, tmp_path):
    journals.cut(run, -1)
    assert any(checks.check_result("plain", run, twin))
    assert any(checks.check_result("private", journals.journal(tmp_path / "short", rounds=2), twin))


def test_a_run_that_failed_in_the_scheduler_is_reported_with_its_reason(tmp_path):
    centre = control_planes.create(tmp_path)
    with centre.store.write() as session:
        session.add(control_planes.a_run("bad", state="failed", reason="status 500"))
        session.add(control_planes.a_run("good", state="completed"))
    client = Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=centre.client()._transport)
    with contextlib.closing(centre.store), client:
        assert list(checks.check_state(client, "bad")) == ["it is failed at the centre: status 500"]
        assert not any(checks.check_state(client, "good"))


def test_a_charge_that_the_site_or_the_centre_lacks_is_found(run, tmp_path):
    journals.cut(run, -1)
    with Journal(run) as journal:
        for number in (1, 2, 3):
            journal.append(events.PrivacyPaid(round=number, attempt=1, rho=0.01, epsilon=1.0))
    home = egress.make_home(tmp_path / "site-1")
    has_problem = []
    for _ in range(4):
        egress.charge(home, run=load_state(run).run_id)
        has_problem.append(any(checks.check_charges(home.path, [run])))
    assert has_problem == [True, True, False, True]


def test_a_missing_or_edited_entry_of_the_egress_log_is_found(run, tmp_path):
    home = egress.make_home(tmp_path / "site-1")
    egress.send(home, 2, run=run.name)
    assert any(checks.check_egress(home.path, [run]))
    egress.send(home, run=run.name)
    assert not any(checks.check_egress(home.path, [run]))
    (path,) = home.egress.glob("*.jsonl")
    path.write_text(path.read_text().replace("cardio", "dental", 1))
    assert any(checks.check_egress(home.path, [run]))


def test_a_wrong_total_is_found(run):
    scraped = monitoring.journal_totals([run])
    assert scraped["fedfleet_rounds_total"] == 3
    scraped["fedfleet_rounds_total"] += 1
    assert len(list(monitoring.check_totals(scraped.get, [run]))) == 1


def test_a_leaked_file_or_journal_is_found(run, tmp_path):
    assert not any(leaks.check_journals(tmp_path, [run]))
    assert any(leaks.check_journals(tmp_path, []))
    assert any(leaks.check_journals(tmp_path, [run, run.with_name("deleted")]))
    assert not any(leaks.check_files(tmp_path, [*leaks.TRANSIENT, *leaks.EXPIRING]))
    (run / "stage.json").touch()
    assert any(leaks.check_files(tmp_path, leaks.TRANSIENT))
    (run / ".config.json.0123abcd.part").touch()
    assert any(leaks.check_files(tmp_path, leaks.EXPIRING))


@pytest.mark.parametrize("role", ["gateway", "serverapp", "orphan"])
def test_a_leaked_process_is_found(role):
    roles = {"server": {10: "supervisor", 11: "gateway"}}
    assert not any(leaks.check_idle_processes(roles.get, "server"))
    roles["server"][12] = role
    assert any(leaks.check_idle_processes(roles.get, "server"))


def test_a_failure_lists_every_failed_check_with_the_seed_and_the_schedule(run, tmp_path):
    problems = Problems()
    problems.check("result", checks.check_result, "plain", tmp_path / "missing", run)
    problems.check("files", leaks.check_journals, tmp_path, [])
    assert len(problems) == 2
    text = describe_failure("SEED=7", schedule.draw(7, 12, "postgresql"), problems, tmp_path)
    assert all(str(part) in text for part in ("SEED=7", tmp_path, *problems, *faults_of(7, 12)))
