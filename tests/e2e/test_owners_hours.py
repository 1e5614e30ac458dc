"""Runs wait for the sites' training windows without a slot or a ServerApp, also across a crash of the centre."""

from __future__ import annotations

import contextlib
import datetime
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import pytest
import tomli_w

from fl import cli
from fl.flower.grid.gateway_client import GatewayClient
from fl.journal import events
from fl.journal.event_log import load_state, read
from fl.system.files import write_atomic
from server.notifications.conditions import current_conditions
from server.views.site.condition import clock
from tests.e2e.test_control_plane import model_of, undisturbed
from tests.e2e.test_private_run import get
from tests.support.policies import opened
from tests.support.post import SECRET, Webhook, secret_file
from tests.support.real_centre import RealCentre

pytestmark = [pytest.mark.federation, pytest.mark.timeout(1200), pytest.mark.extended]

APP = Path(__file__).parent / "apps" / "mean"
SITES = ("site-1", "site-2", "site-3")
TASK = {"name": "digits", "network": "mlp"}
RUN = {
    "run": {"name": "patient", "rounds": 2, "seed": 11},
    "task": TASK,
    "evaluation": {"sites_every": 0},
    "secagg": False,
}


@pytest.fixture(scope="module")
def webhook():
    with Webhook() as server:
        yield server


@pytest.fixture(scope="module")
def centre(tmp_path_factory, webhook):
    """A centre with one slot, whose Flower apps cannot be resumed."""
    centre = RealCentre(tmp_path_factory.mktemp("federation"), sites=0, control={"max_concurrent_runs": 1})
    try:
        centre.kill()
        receiver = {"url": webhook.url, "secret_file": str(secret_file(centre.folder, SECRET))}
        settings = tomllib.loads(centre.home.config_file.read_text())
        settings["notify"] = [{"about": ["run.ended"], "webhook": receiver}]
        centre.home.config_file.write_text(tomli_w.dumps(settings | {"apps": {"replay_limit_gib": 0.0}}))
        centre.start()
        centre.start_sites({site: {} for site in SITES})
        with centre.client() as client:
            centre.wait(lambda: client.fleet().levels.get("good", 0) == 3, "the sites")
        yield centre
    finally:
        centre.end()


def in_minutes(minutes: float) -> datetime.datetime:
    return (datetime.datetime.now(datetime.UTC) + datetime.timedelta(minutes=minutes)).replace(second=0, microsecond=0)


def set_windows(centre: RealCentre, opens: dict[str, datetime.datetime]) -> None:
    """Let these sites work for six hours from the given times, and the others always."""
    for site in SITES:
        start = opens.get(site)
        window = start and f'"daily {start:%H:%M}-{start + datetime.timedelta(hours=6):%H:%M} UTC"'
        write_atomic(centre.folder / site / "policy.toml", opened(f"[hours]\nwork = [{window}]\n" if window else ""))
    gateway = GatewayClient(centre.home.socket)
    centre.wait(lambda: gateway.hours().keys() == opens.keys(), "the sites' reports")


def await_queue(centre: RealCentre, expected: dict[str, str]) -> None:
    def is_shown() -> bool:
        with centre.client() as client:
            assert not [row.words for row in client.runs() if row.state == "failed"]
            return {entry.row.name: entry.reason for entry in client.status().queue} == expected

    centre.wait(is_shown, f"the queue {expected}")


def await_completed(centre: RealCentre, *names: str) -> None:
    with centre.client() as client:
        for name in names:
            centre.wait(lambda name=name: client.run_state(name).state in ("completed", "failed"), name)
            row = client.run(name).row
            assert (row.state, row.lives) == ("completed", 1), row.words


def test_waiting_runs_of_every_kind_say_so_and_leave_the_slot_to_others(centre, webhook, capsys, tmp_path):
    def fl(*arguments: str) -> str:
        assert cli.run([*arguments, "--home", str(centre.home.path)]) == 0, capsys.readouterr()
        return " ".join(capsys.readouterr().out.split())

    def await_waits(opens: datetime.datetime) -> str:
        words = f"waits for the training window of site-1 and site-2 until {clock(opens.timestamp(), time.time())}"
        await_queue(centre, dict.fromkeys(names, words))
        return words

    set_windows(centre, dict.fromkeys(SITES[:2], opens := in_minutes(180)))
    for site in SITES[:2]:
        fl("server", "site", "label", site, "hours=night")
    with centre.client() as client:
        names = [
            client.start_run(config={**RUN, "round": {"min_online": 3}}),
            client.start_run(config={**RUN, "round": {"deadline_s": 600.0}, "secagg": {}}),
            client.start_run(config={"task": TASK, "secagg": {}, "measure": {"question": "statistics"}}),
            client.start_run(app=str(APP), sites={"hours": "night"}),
        ]
        words = await_waits(opens)
        centre.wait(lambda: not centre.pids("flwr-serverapp"), "the exit of the ServerApps")
        assert fl("server", "status").count(words) >= len(names)
        assert not [problem for problem in client.status().troubles if problem.level != "idle"]
        metrics = get(centre, "/metrics")
        assert 'fedfleet_queued_runs{cause="training_window"} 4.0' in metrics
        for name in names:
            assert words in fl("run", "show", name)
            (line,) = (line for line in metrics.splitlines() if "waits_until_seconds{" in line and f'"{name}"' in line)
            assert float(line.split()[-1]) == pytest.approx(opens.timestamp(), abs=2)
        await_completed(centre, client.start_run(config={**RUN, "round": {"sites": ["site-3"], "min_online": 1}}))

    centre.crash()
    (centre.home.path / "control.json").unlink(missing_ok=True)
    centre.start()
    set_windows(centre, dict.fromkeys(SITES[:2], opens := in_minutes(120)))
    await_waits(opens)
    with contextlib.closing(centre.home.open_store()) as store, store.read() as session:
        assert "run.waits" not in {condition.kind for condition in current_conditions(session, time.time())}
    set_windows(centre, dict.fromkeys(SITES[:2], opens := in_minutes(1.1)))  # the clock opens them, in 6 to 66 s
    await_completed(centre, *names)
    periods = []
    for name in names:
        happened = read(centre.home.runs / name)
        assert not [it for it in happened if isinstance(it.event, events.ReplyFailed)]
        assert sum(isinstance(it.event, events.RunSuspended) for it in happened) == 1
        resumed = [it.time for it in happened if isinstance(it.event, events.RunStarted)][-1]
        periods.append((resumed, happened[-1].time))
    times = [opens, *(moment for period in sorted(periods) for moment in period)]
    assert times == sorted(times), "one run at a time"
    assert model_of(centre.home.runs / names[0], 2) == undisturbed(centre, RUN, tmp_path)
    assert load_state(centre.home.runs / names[3]).resume_disabled
    centre.wait(lambda: len(webhook.heard) >= 5, "the notifications")


def test_fl_run_start_shows_the_wait_and_completes_when_the_owner_opens_the_window(centre, tmp_path):
    set_windows(centre, dict.fromkeys(SITES, in_minutes(180)))
    (tmp_path / "run.toml").write_text(tomli_w.dumps(RUN))
    argv = [sys.executable, "-m", "fl.cli", "run", "start", str(tmp_path / "run.toml"), "--home", str(centre.home.path)]
    with (log := tmp_path / "start.log").open("w") as out, subprocess.Popen(argv, stdout=out, stderr=out) as process:
        try:
            centre.wait(lambda: "waits for the training window of" in log.read_text(), "the progress line")
            centre.wait(lambda: not centre.pids("flwr-serverapp"), "the exit of the ServerApp")
            set_windows(centre, {})
            centre.wait(lambda: process.poll() is not None, "the run")
        finally:
            process.kill()
    assert (process.returncode, "run completed" in log.read_text()) == (0, True), log.read_text()
