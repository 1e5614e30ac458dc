"""The rollout's client for the centre's ``fl`` command, against a real centre and against failing ones."""

import dataclasses
import json
import subprocess
import sys
from pathlib import Path

import pytest

from edge.fleet.centre import CentreCommand
from edge.fleet.config import CentreSection
from fl import __version__
from fl.errors import UnreachableError
from server.views.run.waits import Waits

FL = str(Path(sys.executable).parent / "fl")


@pytest.mark.extended
def test_a_real_centre_reports_its_version_and_sites_and_creates_tokens(tmp_path):
    home = tmp_path / "server"
    subprocess.run(
        [FL, "server", "init", "--home", home, "--address", "127.0.0.1:9443", "--roster-key-here"],
        check=True,
        capture_output=True,
    )
    centre = CentreCommand(CentreSection(command=(FL,), home=str(home)))
    assert centre.version() == __version__
    assert "BEGIN CERTIFICATE" in centre.authorities()
    assert centre.sites() == {}
    assert centre.join_token("berlin").startswith("fl1.")
    assert not centre.sites()["berlin"].is_online
    assert centre.join_token("berlin").startswith("fl1.")  # another, for a site that is known
    assert centre.open_rounds() == {}


def script(tmp_path, body, timeout_s=60):
    path = tmp_path / "fl"
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return CentreCommand(CentreSection(command=(str(path),), timeout_s=timeout_s))


def test_an_open_round_is_one_that_has_not_been_committed(tmp_path):
    runs = '[{"id": "a", "status": "running"}, {"id": "b", "status": "running"}, {"id": "c", "status": "completed"}]'
    body = f"""case "$3" in
--json) echo '{runs}';;
a) echo '{{"rounds": [{{"round": 1, "state": "done"}}, {{"round": 2, "state": "training"}}]}}';;
b) echo '{{"rounds": [{{"round": 7, "state": "committed"}}]}}';;
esac"""
    assert script(tmp_path, body).open_rounds() == {"a": 2}


@pytest.mark.parametrize(
    ("waits", "is_open"),
    [
        ({"is_held_up": True, "asked": 0, "sites": []}, False),
        ({"is_held_up": True, "asked": 3, "sites": ["outdated"]}, False),
        ({"is_held_up": True, "asked": 3, "sites": ["outdated", "current"]}, True),
        ({"is_held_up": False, "asked": 0, "sites": ["current"]}, True),
    ],
)
def test_a_run_that_waits_only_for_outdated_sites_has_no_open_round(tmp_path, waits, is_open):
    assert waits.keys() <= {field.name for field in dataclasses.fields(Waits)}
    shown = {"row": {"waits": waits}, "rounds": [{"round": 2, "state": "training"}]}
    sites = [{"site": "outdated", "needs_upgrade": True}, {"site": "current", "needs_upgrade": False}]
    body = f"""case "$2" in
list) echo '[{{"id": "a", "status": "running"}}]';;
show) echo '{json.dumps(shown)}';;
site) echo '{json.dumps(sites)}';;
esac"""
    assert script(tmp_path, body).open_rounds() == ({"a": 2} if is_open else {})


def test_a_running_flower_app_counts_as_an_open_round(tmp_path):
    body = """case "$2" in list) echo '[{"id": "7", "status": "running"}]';; *) echo '{"id": "7"}';; esac"""
    assert script(tmp_path, body).open_rounds() == {"7": 0}


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ("""echo '{"error": "no such home"}'; exit 2""", "failed at the centre: no such home"),
        ("""echo '{"run": "x"}'; echo '{"error": "run x failed"}'; echo more >&2; exit 1""", "centre: run x failed"),
        ("echo 'not json'", "at the centre: no output"),
        ("echo 'Permission denied' >&2; exit 255", "at the centre: Permission denied"),
    ],
)
def test_a_failing_centre_command_gives_a_one_line_error(tmp_path, body, words):
    with pytest.raises(UnreachableError) as caught:
        script(tmp_path, body).version()
    assert words in caught.value.message


def test_a_centre_that_does_not_respond_times_out(tmp_path):
    with pytest.raises(UnreachableError, match="did not respond within"):
        script(tmp_path, "exec sleep 30", timeout_s=0.2).version()


def test_a_missing_command_is_reported(tmp_path):
    with pytest.raises(UnreachableError, match="cannot run /nowhere/fl"):
        CentreCommand(CentreSection(command=("/nowhere/fl",))).version()


def test_the_smoke_run_file_is_sent_on_standard_input(tmp_path):
    file = tmp_path / "smoke.toml"
    file.write_text('[run]\nrounds = 1\n[task]\nname = "digits"\n')
    body = f"""cat "$3" > {tmp_path}/got; echo '{{"run": "7", "status": "completed"}}'"""
    assert script(tmp_path, body).smoke(file, ["berlin"], 30) == ""
    assert 'sites = [\n    "berlin",\n]' in (tmp_path / "got").read_text()


@pytest.mark.parametrize(
    ("state", "expires", "expected"),
    [
        ("active", '"2020-01-01T00:00:00Z"', (True, False)),
        ("active", '"2099-01-01T00:00:00Z"', (False, False)),
        ("invited", "null", (False, False)),
        ("revoked", '"2020-01-01T00:00:00Z"', (False, True)),
    ],
)
def test_an_expired_site_is_distinguished_from_a_revoked_one(tmp_path, state, expires, expected):
    body = f"""echo '[{{"site": "a", "state": "{state}", "certificate_expires": {expires}}}]'"""
    status = script(tmp_path, body).sites()["a"]
    assert (status.has_expired, status.is_revoked) == expected
