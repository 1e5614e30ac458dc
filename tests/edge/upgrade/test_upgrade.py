"""The upgrade of a site's state directory, on what each release stored."""

import asyncio
import concurrent.futures
import itertools
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

import pytest

from edge import upgrade
from edge.home import Home
from edge.link.clearance import UNPERMITTED, Clearance, erase_withdrawn
from edge.owner.approvals import decisions, store
from edge.owner.permits import store as permits
from edge.runner.state import site_state
from edge.spool.inbox import Inbox
from edge.upgrade import approvals, pending_studies, policy, remains, run_state  # noqa: F401  # once, for all forks
from fl import cli
from fl.errors import ConfigError, ProcessError
from fl.policy import reloading
from fl.privacy.ledger import Charge, Ledger, ledger_path
from fl.system.files import Lock
from fl.worker.state_store import DirectoryStore, StoredAnswers
from tests.support import old_release, stored_states
from tests.support.approvals import a_request
from tests.support.cohort_site import GLM, TRAINING, CohortSite
from tests.support.egress import entries
from tests.support.errors import raises_error

pytestmark = [
    pytest.mark.guarantee,
    pytest.mark.filterwarnings("ignore:.*fork\\(\\) may lead to deadlocks:DeprecationWarning"),
]

CHANGES = ("os.rename", "os.mkdir", "os.remove", "os.rmdir", "os.utime")
MAY_CHANGE = re.compile(
    r"approvals/(coverage/|datasets\.json|studies/.*\.shown)|site-state/|runs/rounding/|secagg/privacy-answers/"
    r"|policy-upgrade\.json|public-seeds\.json|\.had-policy-v3"
)


def stored(release, root, name="berlin"):
    return Home(stored_states.unpack(release, root) / "sites" / name)


def run(home):
    said = []
    upgrade.run(home, said.append)
    return said


def files(home):
    """Return each file's content, without the remains of killed writes, and with the random dataset ids numbered."""
    found = {
        str(path.relative_to(home.path)): path.read_bytes()
        for path in home.path.rglob("*")
        if path.is_file() and not path.name.endswith(".part")
    }
    for name in found:  # a console user gains only an expiry, which depends on the time of the upgrade
        if name.startswith("console/users/"):
            found[name] = re.sub(rb', "expires_s": [0-9.]+', b"", found[name])
    history = json.loads(found.get("approvals/datasets.json", "{}")).get("datasets", [])
    for number, identity in enumerate(history):
        found = {name: content.replace(identity["id"].encode(), b"%d" % number) for name, content in found.items()}
    return found


def expiry_times(home):
    """Return the time from which each run's rounding errors expire."""
    return {path.parent.name: path.parent.stat().st_mtime_ns for path in home.site_state.glob("*/*/[0-9]*")}


def is_killed(home, operation):
    """Upgrade in a fork that is killed before its file operation with this number."""
    pid = os.fork()
    if pid:
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        assert status in (0, -signal.SIGKILL)
        return status != 0
    numbers = itertools.count()

    def count(event, arguments):
        is_change = event in CHANGES or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR))
        if is_change and next(numbers) == operation:
            os.kill(os.getpid(), signal.SIGKILL)

    try:
        sys.addaudithook(count)
        run(home)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


@pytest.fixture
def fl(capsys):
    """Returns a function that runs an owner's command, and returns its JSON and its messages."""

    def command(home, *words):
        capsys.readouterr()
        status = cli.run(["site", *words, "--home", str(home.path), "--json"])
        out, err = capsys.readouterr()
        assert status == 0, out + err
        return json.loads(out), " ".join(err.split())

    return command


def states(studies):
    return {study["digest"]: study["state"] for study in studies}


def known_states(release, name="berlin"):
    return stored_states.expected(release)["sites"][name].get("studies", {})


@pytest.mark.parametrize("release", stored_states.RELEASES)
def test_a_kill_before_any_file_operation_changes_nothing_in_the_result(release, tmp_path):
    home = stored(release, tmp_path, "porto")
    original = shutil.copytree(home.path, tmp_path / "original", symlinks=True)
    run(home)
    uninterrupted = files(home), expiry_times(home)
    for operation in itertools.count():
        shutil.rmtree(home.path)
        shutil.copytree(original, home.path, symlinks=True)
        was_killed = is_killed(home, operation)
        run(home)
        assert (files(home), expiry_times(home)) == uninterrupted, operation
        if not was_killed:
            break
    assert operation > 0


@pytest.mark.parametrize("release", stored_states.RELEASES)
def test_decisions_keys_ledgers_and_logs_keep_their_bytes_and_a_second_upgrade_does_nothing(release, tmp_path):
    stored_states.unpack(release, tmp_path)
    for name in stored_states.SITES:
        home = Home(tmp_path / "sites" / name)
        before = files(home)
        run(home)
        after = files(home)
        changed = [path for path in {*before, *after} if before.get(path) != after.get(path)]
        assert [path for path in changed if not MAY_CHANGE.match(path)] == []
        assert set(before.values()) <= set(after.values())
        assert not is_killed(home, 0)


@pytest.fixture(scope="module")
def previous_release(tmp_path_factory):
    return old_release.install(tmp_path_factory.mktemp("released"), "f28274a1")


REPORT = """
import contextlib, io, json, sys
from fl import cli
def fl(home, *words):
    with contextlib.redirect_stdout(io.StringIO()) as out:
        assert cli.run(["site", *words, "--home", home, "--json"]) == 0
    return json.loads(out.getvalue())
print(json.dumps([[fl(home, "study", "list"), fl(home, "privacy")] for home in sys.argv[1:]]))
"""


@pytest.mark.parametrize("release", stored_states.RELEASES)
def test_release_0_5_0_finds_the_same_approvals_and_epsilon_afterwards(release, tmp_path, previous_release):
    stored_states.unpack(release, tmp_path)
    homes = [Home(tmp_path / "sites" / name) for name in stored_states.SITES]
    for home in homes:
        run(home)
    argv = [previous_release, "-P", "-c", REPORT, *(str(home.path) for home in homes)]
    reports = json.loads(subprocess.check_output(argv, cwd=tmp_path))
    for home, (studies, privacy) in zip(homes, reports, strict=True):
        known = stored_states.expected(release)["sites"][home.path.name]
        assert states(studies) == known.get("studies", {})
        populations = {"": privacy, **privacy.get("populations", {})}
        for population, epsilon in known.get("epsilon", {}).items():
            assert populations[population]["epsilon"] == pytest.approx(epsilon, rel=1e-9)
        assert not is_killed(home, 0)


@pytest.mark.parametrize("release", ["9738fb56", "aa465822", "4733e675"])
def test_no_approval_covers_more_than_under_release_0_5_0(release, tmp_path, previous_release):
    program = """
import pathlib, sys
from edge.approvals import _coverage as coverage, store
from edge.home import Home
from fl.policy.loader import Policy
for home in map(Home, map(pathlib.Path, sys.argv[1:])):
    for entry in store.entries(home):
        if entry.decision and not entry.is_blocked:
            need = coverage.of_study(home, Policy.from_file(home.policy), entry)
            coverage.of_approval(home, entry, need, keep=True)
"""
    stored_states.unpack(release, tmp_path)
    homes = [Home(tmp_path / "sites" / name) for name in stored_states.SITES]
    subprocess.run([previous_release, "-P", "-c", program, *(home.path for home in homes)], cwd=tmp_path, check=True)
    for home in homes:
        expected = files(home)
        shutil.rmtree(home.approvals / "coverage")
        (home.approvals / "datasets.json").unlink()
        run(home)
        found = {path: content for path, content in files(home).items() if path in expected or "coverage" in path}
        assert found == expected


def test_a_revocation_under_release_0_5_0_outlasts_the_next_upgrade(tmp_path, previous_release, fl):
    home = stored("4733e675", tmp_path)
    run(home)
    known = known_states("4733e675")
    digest = next(digest for digest, state in known.items() if state == "approved")
    revoke = [Path(previous_release).with_name("fl"), "site", "study", "revoke", digest, "--home", home.path]
    subprocess.run(revoke, cwd=tmp_path, check=True)
    assert run(home) == []
    assert states(fl(home, "study", "list")[0])[digest] == "revoked"


def test_an_owners_command_upgrades_the_approvals_of_a_stopped_site(tmp_path, fl):
    home = stored("4733e675", tmp_path)
    studies, messages = fl(home, "study", "list")
    assert states(studies) == known_states("4733e675")
    assert "upgraded the approvals" in messages
    assert fl(home, "study", "list") == (studies, "")
    assert not home.lock.exists()


@pytest.mark.parametrize("obstacle", ["the site is running", "cannot lock", "datasets.toml"])
def test_an_owner_can_list_and_revoke_although_the_upgrade_must_wait(tmp_path, fl, obstacle):
    home = stored("4733e675", tmp_path)
    lock = Lock(home.lock)
    if obstacle == "the site is running":
        lock.acquire()
    elif obstacle == "cannot lock":  # as in a read-only directory, which would not stop root
        home.lock.mkdir()
    else:
        home.datasets.write_text("[")
    studies, messages = fl(home, "study", "list")
    assert states(studies) == known_states("4733e675")
    assert "are not upgraded" in messages
    assert obstacle in messages
    study = next(study["id"] for study in studies if study["state"] == "approved")
    assert fl(home, "study", "revoke", study)[0]["state"] == "revoked"
    assert not (home.approvals / "coverage").exists()
    lock.release()


def test_an_approval_admits_nothing_until_it_is_upgraded_and_an_invalid_file_only_postpones_that(tmp_path, capsys):
    site = CohortSite(tmp_path, capsys)
    study = site.approve(site.wait(GLM))
    site.as_released()
    text = site.home.datasets.read_text()
    site.home.datasets.write_text("[")
    (message,) = run(site.home)
    assert "datasets.toml" in message
    site.home.datasets.write_text(text)
    site.is_stopped = False
    assert site.wait(GLM) == study
    run(site.home)
    assert site.ask(GLM).is_approved
    assert site.pending() == []


def test_an_approval_does_not_gain_code_that_the_policy_listed_at_the_time(tmp_path, capsys):
    site = CohortSite(tmp_path, capsys)
    listed = f'allow = ["{a_request().app_digest}"]'
    site.edit("builtin = true", "builtin = false", site.home.policy)
    site.edit("allow = []", listed, site.home.policy)
    study = site.approve(site.ask(TRAINING).id)
    site.as_released()
    site.edit(listed, "allow = []", site.home.policy)
    assert site.wait(TRAINING) == study


def test_a_damaged_coverage_is_copied_before_it_is_replaced_and_the_copy_ends_with_the_approval(tmp_path, fl):
    home = stored("4733e675", tmp_path)
    run(home)
    path = min(home.approvals.glob("coverage/*"))
    digest = path.name.partition("-")[0]
    content = path.read_bytes()
    path.write_bytes(b"{")
    run(home)
    assert {path.read_bytes() for path in home.approvals.glob(f"coverage/{digest}*")} == {content, b"{"}
    fl(home, "study", "revoke", digest)
    assert not list(home.approvals.glob(f"coverage/{digest}*"))


def test_a_current_approval_that_has_lost_its_coverage_gets_no_other(tmp_path):
    home = stored("f28274a1", tmp_path)
    shutil.rmtree(home.approvals / "coverage")
    (message,) = run(home)
    assert message.startswith("the console's tokens now expire")
    assert not approvals.without_coverage(home)


@pytest.mark.parametrize("dataset", [site_state.UNNAMED_DATASET, "default"])
def test_a_paused_private_run_repeats_its_answer_without_a_charge(tmp_path, dataset):
    home = stored("47a502a", tmp_path)
    if dataset == "default":
        home.datasets.write_text(f'[datasets.default]\npath = "{tmp_path}"\n')
    (answer,) = remains.private_answers(home).iterdir()
    content = answer.read_bytes()
    path = ledger_path(home.secagg, "")
    last = next(line for line in map(json.loads, reversed(path.read_text().splitlines())) if line.get("given"))
    run(home)
    ledger = Ledger(path)
    ledger.answer_cache = StoredAnswers(DirectoryStore(home.site_state / dataset))
    charge = Charge(answers=1, **{key: last[key] for key in ("run", "round", "rho", "terms", "question")})
    assert ledger.stored_answer(charge) == content.partition(b"\n")[2]


def test_rounding_errors_keep_their_lifetime(tmp_path):
    home = stored("47a502a", tmp_path)
    idle, *active = sorted(remains.rounding_errors(home).iterdir())
    expected = {
        f"{path.parent.name}/{path.name}": path.read_bytes() for directory in active for path in directory.iterdir()
    }
    for path in idle.iterdir():
        os.utime(path, (0, time.time() - site_state.EXPIRE_AFTER_S - 60))
    run(home)
    site_state.Sweeper(home).sweep_if_due()
    state = DirectoryStore(home.site_state / site_state.UNNAMED_DATASET)
    assert expected
    assert {key: bytes(state.read(key)) for key in expected} == expected
    assert not list(home.path.rglob(idle.name))


@pytest.mark.parametrize("age_s", [-60, 60])
def test_the_newer_of_two_rounding_errors_stays(tmp_path, age_s):
    home = stored("47a502a", tmp_path)
    old = min(remains.rounding_errors(home).glob("*/*"))
    content = old.read_bytes()
    state = DirectoryStore(home.site_state / site_state.UNNAMED_DATASET)
    key = f"{old.parent.name}/{old.name}"
    state.write(key, [b"other"])
    os.utime(state.path / key, (0, time.time() - age_s))
    run(home)
    assert state.read(key) == (content if age_s > 0 else b"other")


def test_rounding_errors_move_from_another_volume(tmp_path):
    home = stored("47a502a", tmp_path)
    with tempfile.TemporaryDirectory(dir="/var/tmp" if tmp_path.is_relative_to("/dev/shm") else "/dev/shm") as volume:
        if Path(volume).stat().st_dev == tmp_path.stat().st_dev:
            pytest.skip("needs two file systems")
        (home.path / "runs").symlink_to(shutil.move(home.path / "runs", volume))
        before = sorted((path.read_bytes(), path.stat().st_mtime) for path in Path(volume).glob("runs/rounding/*/*"))
        run(home)
        assert not remains.has_run_state(home)
    assert before
    assert sorted((path.read_bytes(), path.stat().st_mtime) for path in home.site_state.glob("*/*/[0-9]*")) == before


def test_a_site_does_not_start_until_its_owner_has_deleted_a_reply_that_it_cannot_send(tmp_path):
    home = stored("43af465", tmp_path / "a folder", "porto")
    (reply,) = home.outbox.iterdir()
    for name in ("a" * 64, "lost+found"):
        (home.outbox / name).mkdir()
    (home.outbox / ("a" * 64) / ".announcement.part").touch()
    before = files(home)
    with raises_error(ConfigError, "unsent_reply") as caught, upgrade.lock_upgraded(home, print):
        pass
    assert files(home) | {"lock": b""} == before | {"lock": b""}
    assert shlex.split(re.search(r"rm -r (.*), and", caught.value.hint)[1]) == [str(reply)]
    shutil.rmtree(reply)
    run(home)  # in this process, which is faster
    with upgrade.lock_upgraded(home, print):
        assert [path.name for path in home.outbox.iterdir()] == ["lost+found"]


def test_an_unsent_result_without_a_permit_does_not_leave(tmp_path):
    home = stored("aa465822", tmp_path, "porto")
    run(home)
    (head,) = [reply.head for reply in Inbox(home).replies()]
    clearance = Clearance(home, home.site(), head)
    assert UNPERMITTED in asyncio.run(clearance.supervise(clearance.before_sending)).text
    assert not clearance.has_begun
    assert [entry["outcome"] for entry in entries(home, "withheld")] == ["unsent"]


def test_the_kept_work_of_0_5_0_stays_until_its_study_is_revoked(tmp_path):
    home = stored("f28274a1", tmp_path)
    run(home)
    kept = [*home.path.glob("work/*"), *home.stored_replies.iterdir()]
    for directory in kept:
        os.utime(directory, (0, time.time() - 3600))
    erase_withdrawn(home, home.site())
    assert [directory.exists() for directory in kept] == [True, True]
    study_id = permits.read(home, kept[0] / permits.OF_STORED_REPLY).study_id
    (entry,) = (entry for entry in store.entries(home) if entry.id == study_id)
    decisions.revoke(home, reloading.current(home.policy), entry, "no longer wanted")
    erase_withdrawn(home, home.site())
    assert not any(directory.exists() for directory in kept)


def test_a_starting_site_upgrades_in_a_child_process_and_reports_its_failure(tmp_path):
    home = stored("aa465822", tmp_path, "porto")
    said = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(upgrade, "python", lambda *_: [sys.executable, "-c", "raise SystemExit('no memory')"])
        with pytest.raises(ProcessError, match=r"cannot upgrade .*no memory"), upgrade.lock_upgraded(home, said.append):
            pass
    with upgrade.lock_upgraded(home, said.append):
        assert Lock(home.lock).is_held()
    assert "upgraded the approvals" in said[0]
    assert all(entry.decision.coverage for entry in store.entries(home) if entry.decision and not entry.is_blocked)


def test_a_starting_site_waits_for_the_upgrade_by_an_owners_command(tmp_path):
    home = stored("4733e675", tmp_path)
    starts = []

    def start_site():
        with upgrade.lock_upgraded(home, print):
            return remains.has_studies(home)

    def start_meanwhile(_message):
        starts.append(pool.submit(start_site))
        assert not concurrent.futures.wait(starts, timeout=0.3).done

    with concurrent.futures.ThreadPoolExecutor() as pool:
        upgrade.before_command(home, start_meanwhile)
    assert [start.result() for start in starts] == [False]


def test_a_directory_with_only_an_identity_as_in_a_new_pod_only_gets_its_record(tmp_path):
    home = stored("4733e675", tmp_path)
    for path in home.path.iterdir():
        if path.is_dir() and path not in (home.keys, home.certificates, home.secagg):
            shutil.rmtree(path)
    before = files(home)
    assert run(home) == []
    assert files(home).keys() - before.keys() == {"policy-upgrade.json"}
