"""Low disk space on a real, small file system: the alert comes first, and a deletion works on a full disk."""

import contextlib
import json
import shutil

import pytest

from fl.journal.checkpoint import model_path
from server.retention import reserve
from server.views.disk import disk_space, remaining_bytes
from tests.support import control_planes, small_disks
from tests.support.retention import Centre

MIB = 1024**2


@pytest.fixture
def small(template, tmp_path):
    """A centre on a file system of 64 MiB."""
    with small_disks.mounted(tmp_path, 64), contextlib.closing(Centre(tmp_path, template)) as centre:
        yield centre


def add_running(centre, journal, **columns):
    """Add a run with a model of 1 MiB that has done 1 of 21 rounds, and receives 3 MiB per round."""
    (checkpoint := model_path(centre.home.runs / "active", 1)).parent.mkdir(parents=True)
    checkpoint.write_bytes(bytes(MIB))
    with centre.store.write() as session:
        run = control_planes.a_run("active", rounds_wanted=21, config=json.dumps({"journal": journal}), **columns)
        session.add(run)
        session.flush()
        session.add(control_planes.a_round(run.number, 1, received_bytes=3 * MIB))
    return run


@pytest.mark.parametrize(
    ("journal", "needed_mib"), [({}, 2 + 3), ({"keep_models": 99}, 20 + 3), ({"keep_updates": True}, 2 + 20 * 3)]
)
def test_a_runs_need_depends_on_what_its_journal_keeps(centre, journal, needed_mib):
    run = add_running(centre, journal)
    with centre.store.read() as session:
        assert remaining_bytes(session, run, centre.home.runs / "active") == needed_mib * MIB


def observed(centre):
    """The level, after checking that the status, the dashboard and the metrics agree with it."""
    with centre.store.read() as session:
        (volume,) = disk_space(session, centre.home)
    http = centre.control_plane.client()
    problems = [it["level"] for it in http.get("/api/v1/status").json()["troubles"] if it["kind"] == "disk_low"]
    assert problems == ([] if volume.level == "good" else [volume.level])
    page = http.get("/", headers={"accept": "text/html"}).text
    assert ("disk space is low" in page or "the disk is full" in page) == bool(problems)
    value = ("good", "warn", "bad").index(volume.level)
    assert f'fedfleet_disk_low{{volume="state"}} {value}.0' in http.get("/metrics").text
    return volume.level


def test_a_run_that_will_not_fit_raises_the_alert_while_most_of_the_disk_is_free(small):
    assert observed(small) == "good"
    add_running(small, {"keep_updates": True})
    assert shutil.disk_usage(small.home.path).free > 48 * MIB
    assert observed(small) == "bad"


def test_the_alert_precedes_a_full_disk_and_a_deletion_on_the_full_disk_ends_it(small):
    model = small.add_run("old")
    reserve.create(small.home)
    ballast = small.home.runs / "old" / "rounds" / "update"
    ballast.write_bytes(bytes(shutil.disk_usage(small.home.path).free - 4 * MIB))
    assert observed(small) == "warn"
    with ballast.open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(bytes(4096)):
            pass
    assert (shutil.disk_usage(small.home.path).free, observed(small)) == (0, "bad")
    deletion = small.control_plane.client().delete("/api/v1/runs/old").json()
    assert (deletion["kept_models"], deletion["is_pending"]) == ([model], False)
    assert observed(small) == "good"
