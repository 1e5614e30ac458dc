"""``fl model status``, and the problems of releases in ``fl server status``."""

import contextlib
import json
import time

import pytest

from fl import cli
from fl.link.report import SiteReport
from server.client import Client
from server.views.health import list_problems
from tests.support import control_planes
from tests.support.releases import NORTH, Fleet

ROLLED_BACK = {"active": 1, "reason": "4.1 % errors, limit 1 %"}


@pytest.fixture
def fleet(tmp_path, monkeypatch, capsys):
    made = Fleet(tmp_path)
    made.http = made.control_plane.client()

    def connect(*_, **__):
        token = made.http.headers["authorization"].removeprefix("Bearer ")
        return contextlib.closing(Client("https://fl.example.org", token, transport=made.http._transport))

    def fl(line):
        capsys.readouterr()
        exit_status, output = cli.run(line.split()), capsys.readouterr()
        made.stdout = output.out
        return exit_status, [" ".join(line.split()) for line in (output.out + output.err).splitlines()]

    monkeypatch.setattr("server.commands.connect.required_client", connect)
    made.fl = fl
    yield made
    made.store.close()


def test_the_table_shows_each_sites_version_metrics_and_drift(fleet):
    fleet.roll_out()
    fleet.release(2, canary=NORTH, soak_s=3600)
    fleet.report("berlin", 2, "active", requests=41_202, errors=0, p95_ms=3.2, drift=("crp",))
    fleet.report("oslo", 2, "shadow", active=1)
    fleet.advance()
    assert fleet.fl("model status production") == (
        0,
        [
            "production v2 is in its canary phase: waiting for oslo",
            "v2 at 1 site, v1 at 2 sites",
            "",
            "site serves status",
            "berlin v2 canary 41,202 requests, 0 errors, p95 3 ms, drift: crp",
            "lyon v1 metrics not shared",
            "oslo v1 v2 in shadow mode; metrics not shared",
        ],
    )
    assert fleet.fl("server status")[1][0] == "Model production has drift at berlin."


def test_an_alias_without_a_release_is_not_an_error_but_an_unknown_alias_is(fleet):
    assert fleet.fl("model status") == (0, ["no model has been released; see fl model release --help"])
    exit_status, lines = fleet.fl("model status production")
    assert (exit_status, lines[:2]) == (0, ["production has no release", "no version at 3 sites"])
    assert fleet.fl("model status prodution")[0] == 2


def test_a_halted_rollout_exits_with_3_and_is_a_problem_until_the_next_release_or_for_a_week(fleet):
    fleet.roll_out()
    fleet.release(2, canary=NORTH)
    fleet.report("berlin", 2, "rolled_back", **ROLLED_BACK)
    fleet.advance()
    exit_status, lines = fleet.fl("model status")
    cause = "v2 is halted: canary berlin rolled it back: 4.1 % errors, limit 1 %"
    assert (exit_status, lines[0]) == (3, f"production {cause}")
    assert "berlin v1 v2 rolled back: 4.1 % errors, limit 1 %; metrics not shared" in lines
    assert fleet.fl("model status --json")[0] == 3
    (found,) = json.loads(fleet.stdout)
    assert [(problem["kind"], problem["cause"]) for problem in found["problems"]] == [("release_halted", cause)]
    assert [site["active"] for site in found["sites"]] == [1, 1, 1]
    lines = fleet.fl("server status")[1]
    assert (lines[0], lines[3]) == ("Model production v2 is halted.", f"production {cause} fl model status production")
    assert not any(problem.is_of_release for problem in list_problems(fleet.store, time.time() + 8 * 86_400))
    fleet.release(3)
    assert (fleet.fl("model status")[0], list_problems(fleet.store, time.time())) == (0, [])


def test_a_waiting_rollout_exits_with_1_and_names_the_next_commands(fleet):
    fleet.release(canary=NORTH, soak_s=10)
    for site in ("berlin", "oslo"):
        fleet.report(site, 1, "active")
    fleet.advance()
    fleet.wait(11)
    fleet.advance()
    exit_status, lines = fleet.fl("model status production")
    assert (exit_status, lines[-1]) == (
        1,
        "next: fl model continue production, or fl model withdraw production",
    )
    assert lines[0] == "production v1 is waiting for an operator: too little traffic during the soak at berlin, oslo"


def test_a_rollback_at_one_site_after_the_rollout_exits_with_3(fleet):
    fleet.roll_out()
    fleet.roll_out(2)
    fleet.report("lyon", 2, "rolled_back", **ROLLED_BACK)
    assert (fleet.advance().state, fleet.fl("model status")[0]) == ("completed", 3)
    (problem,) = list_problems(fleet.store, time.time())
    assert (problem.level, problem.cause) == ("bad", "failed at lyon: v2 rolled back: 4.1 % errors, limit 1 %")


def test_a_warning_about_the_active_version_exits_with_3(fleet):
    fleet.roll_out()
    fleet.report("lyon", 1, "active", reason="a volume is full or is not writable")
    exit_status, lines = fleet.fl("model status")
    assert (exit_status, lines[5]) == (3, "lyon v1 v1 active: a volume is full or is not writable; metrics not shared")


def test_an_offline_sites_report_is_stale_and_its_withdrawn_version_is_a_problem(fleet):
    fleet.now_s -= 600
    fleet.roll_out()
    fleet.report("lyon", 1, "active", requests=1, drift=("crp",))
    fleet.wait(600, offline=["lyon"])
    fleet.actions.releases.withdraw(control_planes.OPERATOR, "production", "default", 1)
    for site in ("berlin", "oslo"):
        fleet.report(site, 1, "withdrawn")
    exit_status, lines = fleet.fl("model status")
    assert (exit_status, lines[1]) == (3, "v1 at 1 site, no version at 2 sites; 1 report is stale")
    assert lines[5].startswith("lyon v1 (stale) offline since ")
    assert lines[5].endswith("last report: still serves v1, which was withdrawn; 1 request, drift: crp")
    found = [problem.cause for problem in list_problems(fleet.store, time.time()) if problem.is_of_release]
    assert found == ["still has a withdrawn version at lyon (offline)"]


def test_a_sites_text_is_neither_markup_nor_an_escape_sequence(fleet):
    fleet.release(canary=NORTH)
    fleet.report("berlin", 1, "refused", reason="[/bold] \x1b[2J\nlyon  v9 :smile:")
    fleet.advance()
    for command in ("model status", "server status"):
        fleet.fl(command)
        assert "[/bold]  [2J lyon  v9 :smile:" in fleet.stdout
        assert "\x1b" not in fleet.stdout


def test_a_user_of_another_project_sees_no_release(fleet):
    fleet.release(canary=NORTH)
    fleet.report("berlin", 1, "refused", reason="wrong signer")
    fleet.advance()
    fleet.http = fleet.control_plane.user("eve", projects=["xray"])
    assert fleet.fl("model status --json") == (0, ["[]"])
    assert fleet.fl("model status production")[0] == 2
    assert fleet.fl("server status")[1] == ["Healthy: 3 sites."]


def test_the_status_names_the_sites_that_run_any_code(fleet):
    fleet.registry.seen("lyon", SiteReport(runs_any_code=True).to_json())
    fleet.registry.flush()
    assert fleet.fl("server status")[1][-1] == "any uploaded code runs at lyon"
