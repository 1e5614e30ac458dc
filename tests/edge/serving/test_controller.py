"""The rollout at a site, against real model servers."""

import asyncio
import dataclasses
import json
import os
import shutil
import subprocess
import sys

import numpy as np
import pytest

from edge.serving import controller, overview, servers
from fl.errors import RefusedError
from fl.link import serving_report
from fl.predict.manifest import Input
from fl.serving import directory
from tests.support.artifacts import INPUTS
from tests.support.serving_site import ALIAS, KEY, OTHER_KEY, ServingSite, artifact

SAFE_ROW = {"age": [0.5], "ward": ["surgery"]}
"""A row on which the broken models succeed."""


@pytest.fixture
def empty(tmp_path):
    with ServingSite(tmp_path) as site:
        yield site


@pytest.fixture
def site(empty):
    """A site that serves version 1."""
    empty.start_server()
    empty.release(1)
    return empty


@pytest.fixture
def replicas(site, monkeypatch):
    """The same site, with a DNS name that resolves to its running servers."""
    monkeypatch.setattr(servers, "_addresses", lambda *_: sorted(site.servers))
    return site


def summary(served):
    return served.active, served.previous, served.latest, served.state


def test_a_site_that_has_not_opted_in_reports_and_writes_nothing(empty):
    empty.allow(models=())
    empty.restart()
    release, path = artifact(empty.directory, 1)
    empty.controller.note(release, "refused", "not allowed")
    assert empty.tick() is None
    assert [path.name for path in empty.home.path.iterdir()] == ["site.toml"]
    with pytest.raises(RefusedError, match="policy does not allow release 1"):
        empty.controller.install(release, path, key=KEY)


def test_a_release_is_reported_as_active_only_once_it_answers_and_old_files_are_pruned(site):
    assert (summary(site.served), site.answering()) == ((1, 0, 1, "active"), 1)
    release = site.install(2)
    site.controller.tick()  # the server has not seen it yet
    assert (summary(site.served), site.answering()) == ((1, 0, 2, "loading"), 1)
    assert summary(site.tick()) == (1, 0, 2, "loading")
    assert (summary(site.tick()), site.answering()) == ((2, 1, 2, "active"), 2)
    assert not site.controller.wants(release)
    site.release(3)
    assert site.files() == [2, 3]
    assert serving_report.parse([dataclasses.asdict(site.served)]) == (site.served,)


def test_a_first_version_waits_for_a_server_and_skips_the_shadow_period(empty):
    assert summary(empty.served) == (0, 0, 0, "")
    empty.release(1, shadow_s=3600)
    assert (empty.tick(3, elapsed_s=100).state, empty.served.reason) == ("loading", "waiting for a model server")
    empty.start_server()
    assert summary(empty.tick(2)) == (1, 0, 1, "active")


def test_the_shadow_period_continues_after_a_restart_and_ends_while_scaled_to_zero(replicas):
    site = replicas
    site.release(2, shadow_s=100)
    assert (site.tick(elapsed_s=60).state, site.answering()) == ("shadow", 1)
    site.restart()
    site.stop_server()
    assert site.tick(elapsed_s=30).state == "shadow"
    assert summary(site.tick(elapsed_s=10)) == (2, 1, 2, "active")


@pytest.mark.parametrize(
    ("options", "requests", "reason"),
    [
        ({"broken": "selftest"}, 0, "it cannot be loaded: "),
        ({"inputs": (*INPUTS, Input(name="crp", kind="number"))}, 0, "its schema would break clients: "),
        ({"broken": "nonfinite"}, 3, "100 % errors in shadow mode, limit 1 %"),
        ({"bias": -30, "limits": {"max_disagreement": 0.1, "window": 20}}, 3, "100 % disagreement in shadow mode"),
    ],
)
def test_a_candidate_that_fails_a_check_never_answers(site, options, requests, reason):
    release = site.release(2, shadow_s=100, **options)
    site.post(times=requests) if requests else None
    assert (summary(site.tick(2)), site.answering(), site.files()) == ((1, 0, 2, "failed"), 1, [1])
    assert site.served.reason.startswith(reason)
    site.restart()
    with pytest.raises(RefusedError, match="release 2 of production has failed at this site"):
        site.controller.wants(release)


def test_a_candidate_that_failed_its_few_shadow_requests_is_not_activated(site):
    site.release(2, shadow_s=100, broken="error")
    site.post()
    assert site.tick().state == "shadow"
    assert summary(site.tick(elapsed_s=100)) == (1, 0, 2, "failed")


@pytest.mark.guarantee
@pytest.mark.parametrize("broken", ["nonfinite", "error"])
def test_a_breach_is_rolled_back_at_the_next_tick_and_for_good(site, broken):
    release = site.release(2, broken=broken)
    assert site.post(times=2).status_code == 500
    assert site.tick().active == 2  # 2 of 200 is the limit
    site.post()
    assert (summary(site.tick()), site.answering()) == ((1, 0, 2, "rolled_back"), 1)
    site.restart()
    site.controller.note(release, "refused", "it has failed")
    site.controller.withdraw("default", ALIAS, [2])
    assert (summary(site.tick()), site.served.reason) == ((1, 0, 2, "rolled_back"), "100 % errors, limit 1 %")
    with pytest.raises(RefusedError, match="was rolled back at this site"):
        site.controller.wants(release)
    site.release(3)
    assert summary(site.served) == (3, 1, 3, "active")


def test_client_errors_never_cause_a_rollback(site):
    site.release(2, limits={"window": 5, "max_error_rate": 0})
    for columns in ({"age": [1.0]}, {"age": ["old"], "ward": ["surgery"]}, {"age": [1.0, 2.0], "ward": ["surgery"]}):
        assert site.post(columns, times=3).status_code == 400
    assert (site.tick().active, site.served.requests, site.served.has_traffic) == (2, 0, False)
    site.post(times=5)
    assert (site.tick().requests, site.served.errors, site.served.has_traffic) == (5, 0, True)


def test_a_bad_first_version_is_taken_out_of_service(empty):
    empty.start_server()
    empty.release(1, broken="nonfinite")
    empty.post(times=3)
    assert (summary(empty.tick()), empty.post(SAFE_ROW).status_code) == ((0, 0, 1, "rolled_back"), 404)
    empty.release(2)
    assert empty.answering() == 2


def test_the_only_version_stays_in_service_once_it_has_passed_a_window(empty):
    empty.start_server()
    empty.release(1, broken="nonfinite", limits={"window": 4})
    empty.post(SAFE_ROW, times=4)
    empty.tick()
    empty.post(times=2)
    assert (empty.tick().state, empty.answering(columns=SAFE_ROW)) == ("active", 1)
    assert empty.served.reason == "v1 stays active, because no earlier version is retained: 50 % errors, limit 1 %"


def test_errors_add_up_over_replicas_that_come_and_go_and_over_restarts_of_the_link(replicas):
    site = replicas
    site.release(2, broken="error")
    site.start_server("127.0.0.2")
    site.post(host="127.0.0.2")
    site.post()
    assert site.tick(elapsed_s=10).errors == 2
    site.stop_server("127.0.0.2")
    site.restart()
    assert (site.tick(3).active, site.served.errors) == (2, 2)
    site.stop_server()
    assert site.tick().active == 2
    site.start_server("127.0.0.3")
    site.post(host="127.0.0.3")
    assert summary(site.tick()) == (1, 0, 2, "rolled_back")


def test_a_candidate_waits_for_every_replica(replicas):
    site = replicas
    slow = site.start_server("127.0.0.2")
    refresh, slow.refresh = slow.refresh, lambda: None
    site.release(2)
    assert site.tick(3).state == "loading"
    slow.refresh = refresh
    assert site.tick(2).active == 2


def test_a_candidate_fails_if_the_container_stays_down_since_it_arrived(site):
    site.install(2)
    site.stop_server()
    assert site.tick(3, elapsed_s=10).state == "loading"
    assert summary(site.tick(elapsed_s=10)) == (1, 0, 2, "failed")
    assert site.served.reason == "the model server crashed 3 times with this version"
    assert site.tick(20, elapsed_s=10).active == 1  # the outage is not held against the active version


def test_a_new_active_version_is_rolled_back_if_the_container_keeps_restarting(site):
    site.release(2)
    for active in (2, 2, 2, 2, 1):
        site.stop_server()
        site.start_server()
        assert site.tick().active == active
    assert site.served.state == "rolled_back"


def test_a_withdrawal_restores_the_retained_version_at_once(site):
    first, _ = artifact(site.directory, 1)
    second = site.release(2)
    site.controller.withdraw("default", ALIAS, [2, 3])
    assert summary(site.served) == (1, 0, 2, "withdrawn")
    assert directory.read_state(site.root, ALIAS).active.number == 1
    assert not site.controller.wants(first)
    with pytest.raises(RefusedError, match="release 3 of production was withdrawn"):
        site.install(3)
    site.restart()
    with pytest.raises(RefusedError, match="was withdrawn at this site"):
        site.controller.wants(second)
    site.controller.withdraw("default", ALIAS, [1, 2])
    assert (site.tick(2).active, site.answering(), site.files()) == (0, None, [])


@pytest.mark.guarantee
def test_a_lower_number_or_a_reused_one_is_refused_also_after_a_restart(empty):
    empty.install(5)
    empty.restart()
    with pytest.raises(RefusedError, match="release 4 of production is older than release 5"):
        empty.install(4)
    with pytest.raises(RefusedError, match="release 5 of production was already installed with another digest"):
        empty.install(5, bias=1.0)
    assert empty.files() == [5]


def test_an_unverified_number_neither_hides_a_candidate_nor_blocks_later_releases(empty):
    empty.controller.note_alias("default", ALIAS, 99, "refused", "wrong signer")
    assert (summary(empty.served), empty.served.reason) == ((0, 0, 99, "refused"), "wrong signer")
    release = empty.install(1)
    empty.controller.note_alias("default", ALIAS, 99, "refused", "wrong signer")
    assert summary(empty.served) == (0, 0, 1, "loading")
    assert empty.served.reason.startswith("refused: wrong signer")
    assert not empty.controller.wants(release)
    assert "refused" not in empty.served.reason


@pytest.mark.guarantee
def test_what_the_policy_ceases_to_allow_stops_at_once_and_is_deleted_later(site):
    site.allow(keys=(KEY, OTHER_KEY))
    second = site.release(2, key=OTHER_KEY)
    site.allow()
    assert (summary(site.tick()), site.answering()) == ((1, 0, 2, "refused"), 1)
    assert site.served.reason == "the owner's policy no longer allows its signer"
    site.allow(models=())
    assert (site.tick(3), site.answering()) == (None, None)
    site.allow(keys=(KEY, OTHER_KEY))
    assert (summary(site.tick()), site.answering()) == ((2, 1, 2, "active"), 2)
    site.allow(models=())
    site.tick(2, elapsed_s=controller.POLICY_GRACE_S + 1)
    assert not (site.root / ALIAS).exists()
    site.allow(keys=(OTHER_KEY,))
    assert site.controller.wants(second)


def test_an_invalid_policy_changes_nothing_and_rollbacks_continue(site):
    site.release(2, broken="error")
    site.policy = None
    site.restart()
    assert (site.tick().active, site.served.requests) == (2, None)
    site.post(times=3)
    assert (site.tick().state, site.answering()) == ("rolled_back", 1)


def test_another_project_can_take_over_an_alias(site):
    site.allow(models=(f"sepsis/{ALIAS}",))
    site.release(1, project="sepsis", bias=30.0)
    assert (site.served.project, summary(site.tick(2))) == ("sepsis", (1, 0, 1, "active"))
    assert site.post().json()["outputs"][1]["data"][1] == pytest.approx(1.0)


@pytest.mark.parametrize("damage", ["changed", "deleted"])
def test_a_damaged_active_file_falls_back_and_is_downloaded_again(replicas, damage):
    site = replicas
    release = site.release(2)
    site.stop_server()
    path = directory.model_path(site.root, ALIAS, 2)
    path.unlink() if damage == "deleted" else path.write_bytes(path.read_bytes()[:-1] + b"?")
    site.start_server()
    assert (summary(site.tick()), site.answering()) == ((1, 0, 2, "waiting"), 1)
    assert (site.controller.losses("default", ALIAS), site.controller.wants(release)) == (1, True)
    site.release(2)
    assert site.answering() == 2


def test_a_damaged_rollout_state_keeps_the_model_in_service_and_refuses_releases(site):
    (site.home.serving / f"default@{ALIAS}" / "rollout.json").write_text("{")
    site.restart()
    assert (site.tick(3).reason, site.answering()) == ("the site cannot read its rollout state", 1)
    assert "restore or delete it" in overview.read(site.home).models[0].served.reason
    with pytest.raises(RefusedError, match="cannot read its rollout state"):
        site.install(2)


def test_downloads_that_will_not_be_installed_are_deleted(empty):
    first, second = (empty.controller.staging(artifact(empty.directory, number)[0]) for number in (1, 2))
    empty.tick()
    assert (first.exists(), second.exists()) == (False, True)
    empty.controller.withdraw("default", ALIAS, [2])
    empty.tick()
    assert not second.exists()


def rows(seed, shift=0.0, count=500):
    random = np.random.default_rng(seed)
    wards = random.choice(["surgery", "medicine"], count).tolist()
    return {"age": random.normal(60 + shift, 10, count).tolist(), "ward": wards}


@pytest.mark.guarantee
def test_drift_is_found_across_restarts_and_versions_and_is_reported_only_if_shared(replicas):
    site = replicas
    site.post(rows(1, count=300))
    site.tick(elapsed_s=10)
    site.stop_server()
    site.restart()
    site.start_server("127.0.0.2")
    site.post(rows(2, count=200), host="127.0.0.2")
    site.tick()
    site.post(rows(3), host="127.0.0.2")
    assert site.tick(elapsed_s=10).drift == ()
    assert all(0 < feature.psi < 0.2 for feature in overview.read(site.home).models[0].features)
    site.restart()
    site.release(2)
    site.post(rows(4, shift=15), host="127.0.0.2")
    assert (site.tick(2).drift, site.served.active) == (("age",), 2)  # the score has a new baseline
    site.allow(share_metrics=False)
    assert site.tick() == serving_report.without_metrics(site.served)
    assert overview.read(site.home).models[0].served.drift == ("age",)


@pytest.mark.guarantee
def test_without_shared_metrics_a_reason_has_no_measured_value(site):
    site.allow(share_metrics=False)
    site.release(2, broken="error")
    site.post(SAFE_ROW)
    site.post(times=3)
    assert site.tick().reason == "error rate over the limit of 1 %"
    assert overview.read(site.home).models[0].served.reason == "75 % errors, limit 1 %"


def test_the_loop_reports_a_change_and_survives_a_failed_tick(empty, monkeypatch, caplog):
    monkeypatch.setattr(controller, "TICK_S", 0.001)
    policies = [empty.policy, OSError("unreadable")]

    def policy():
        if isinstance(
            found := policies.pop(0) if policies else dataclasses.replace(empty.policy, serving=off), OSError
        ):
            raise found
        return found

    async def run():
        changed = asyncio.Event()
        running = controller.Controller(empty.home, empty.site, policy, changed.set)
        task = asyncio.create_task(running.run())
        async with asyncio.timeout(60):
            await changed.wait()
        task.cancel()
        return running.report()

    off = dataclasses.replace(empty.policy.serving, models=())
    assert asyncio.run(run()) == ()
    assert "the rollout of served models failed" in caplog.text


class Killed(BaseException):
    """Stands for SIGKILL: the controller's error handling does not catch it."""


@pytest.mark.guarantee
def test_a_kill_before_any_change_of_a_file_leaves_a_valid_version_and_the_rollout_continues(site, monkeypatch):
    countdown = [-1]

    def killing(function):
        def call(*arguments, **options):
            countdown[0] -= 1
            if countdown[0] == 0:
                raise Killed
            return function(*arguments, **options)

        return call

    for name in ("replace", "fsync", "mkdir", "rmdir"):
        monkeypatch.setattr(os, name, killing(getattr(os, name)))
    for step in range(1, 200):
        number = step + 1
        release, path = artifact(site.directory, number, shadow_s=1, broken="error")
        countdown[0] = step
        for _ in range(12):
            try:
                if site.served.state == "rolled_back" and site.served.latest == number:
                    site.tick(2)
                    break
                if site.controller.wants(release):
                    site.controller.install(release, shutil.copy(path, path.with_suffix(".copy")), key=KEY)
                site.tick()
            except Killed:
                site.restart()
            state = directory.read_state(site.root, ALIAS)
            assert {version.number for version in state.versions} <= set(site.files())
            assert site.answering(columns=SAFE_ROW) in (1, number)
            if site.served.active == number:
                site.post(times=3)
        was_killed, countdown[0] = countdown[0] <= 0, -1
        assert (summary(site.tick(2)), site.answering(), site.files()) == ((1, 0, number, "rolled_back"), 1, [1])
        if not was_killed:
            break
    assert 20 < step < 199


FULL_VOLUMES = """
import json, pathlib, subprocess, sys
from fl.errors import StorageError
from tests.support.serving_site import ServingSite

top = pathlib.Path(sys.argv[1])
disks = [top / "site", top / "models"]
for disk in disks:
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512k", "none", disk], check=True)
with ServingSite(top, models_dir=disks[1]) as site:
    site.start_server()
    site.release(1)
    site.release(2, broken="error")
    for disk in disks:
        subprocess.run(["dd", "if=/dev/zero", f"of={disk}/other", "bs=1k"], capture_output=True)
    try:
        site.install(3)
    except StorageError as err:
        print(json.dumps([err.message, err.public, site.tick().latest]))
    site.post(times=3)
    site.tick()
    site.restart()
    print(json.dumps([site.tick().state, site.answering()]))
    for disk in disks:
        (disk / "other").unlink()
    site.release(3)
    print(json.dumps([site.answering(), [(root / ".reserve").exists() for root in (site.root, site.home.serving)]]))
"""


@pytest.mark.guarantee
def test_on_full_volumes_a_release_is_refused_and_a_rollback_still_works(tmp_path):
    namespace = ["unshare", "--user", "--map-root-user", "--mount"]
    if not shutil.which("unshare") or subprocess.run([*namespace, "true"], check=False).returncode:
        pytest.skip("needs a mount namespace")
    command = [*namespace, sys.executable, "-c", FULL_VOLUMES, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    refusal, rollback, recovery = map(json.loads, done.stdout.splitlines())
    message = f"cannot write to the model directory {tmp_path / 'models'}: No space left on device"
    assert refusal == [message, "the model volume is full or is not writable", 2]
    assert (rollback, recovery) == (["rolled_back", 1], [3, [True, True]])
