"""``/metrics``: its values and access control, and the alert rules and Grafana dashboard that use it."""

import json
import re
import shutil
import subprocess
import time
from importlib import resources
from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from server.store.tables import Site
from tests.support import control_planes
from tests.support.control_planes import scrape

FILES = Path(str(resources.files("server.monitoring")))
WORDS = re.compile(r"\b(fedfleet_\w+)\b")


def test_metrics_match_the_store(control_plane):
    found = scrape(control_plane)
    assert found["fedfleet_sites", ("condition", "training")] == 1
    assert found["fedfleet_sites", ("condition", "away")] == 1
    assert found["fedfleet_site_problem", ("condition", "away"), ("site", "south")] == 1
    assert found["fedfleet_runs", ("state", "running")] == 1
    assert found["fedfleet_run_waits_seconds", ("project", "default"), ("run", "20261126-digits")] == 0
    assert found["fedfleet_queue_runs", ("project", "radiology")] == 1
    of_run = (("project", "default"), ("run", "20261126-digits"))
    assert found["fedfleet_run_rounds_done", *of_run] == 1
    assert found["fedfleet_run_fold_bytes_per_second", *of_run] == 4096


def test_the_wait_for_an_offline_site_is_exported(control_plane):
    series = ("fedfleet_run_waits_seconds", ("project", "default"), ("run", "20261126-digits"))
    assert scrape(control_plane)[series] == 0
    with control_plane.store.write() as session:
        session.get_one(Site, 1).seen_s = time.time() - 600
    assert scrape(control_plane)[series] == pytest.approx(60, abs=30)  # since the round was opened


def test_a_thousand_sites_have_no_more_series_than_a_few(control_plane):
    few = len(scrape(control_plane))
    with control_plane.store.write() as session:
        session.add_all([control_planes.a_site(f"site-{number}", seen_s=0.0) for number in range(1000)])
    found = scrape(control_plane)
    assert found["fedfleet_sites", ("condition", "away")] == 1001
    assert len(found) < few + 50


def test_metrics_are_for_users_of_all_projects_and_for_their_own_token(tmp_path):
    tmp_path.joinpath("scrape").write_text("scraper\n")
    tmp_path.joinpath("scrape").chmod(0o600)
    control_plane = control_planes.create(tmp_path, access={"metrics_token_file": tmp_path / "scrape"})
    assert control_plane.client(None).get("/metrics").status_code == 401
    assert control_plane.client("scraper").get("/metrics").status_code == 200
    assert control_plane.client("scraper").get("/api/v1/runs").status_code == 401
    assert control_plane.user("ada").get("/metrics").status_code == 200
    assert control_plane.user("bob", projects=["x"]).get("/metrics").status_code == 403


@pytest.mark.parametrize(
    ("who", "address", "status"),
    [("anonymous", "203.0.113.9", 200), ("loopback", "127.0.0.1", 200), ("loopback", "203.0.113.9", 401)],
)
def test_metrics_can_be_opened_to_this_machine_or_to_everybody(tmp_path, who, address, status):
    control_plane = control_planes.create(tmp_path, access={"metrics": who})
    assert control_plane.client(None, client=(address, 50000)).get("/metrics").status_code == status


def names(control_plane):
    """Every name of a sample that can be scraped."""
    found = {name for name, *_ in scrape(control_plane)}
    found |= set(
        re.findall(r"# TYPE (\w+) gauge", control_plane.client().get("/metrics").text)
    )  # without a release, no samples
    return found


def expressions():
    rules = yaml.safe_load((FILES / "alerts.yaml").read_text())
    alerts = [(rule["alert"], rule["expr"]) for group in rules["groups"] for rule in group["rules"]]
    panels = json.loads((FILES / "grafana.json").read_text())["panels"]
    return [*alerts, *((panel["title"], target["expr"]) for panel in panels for target in panel["targets"])]


def test_alerts_and_dashboard_use_only_existing_metrics(control_plane):
    known = names(control_plane)
    assert len(expressions()) > 30
    for what, expression in expressions():
        unknown = set(WORDS.findall(expression.replace('job="fedfleet"', ""))) - known
        assert not unknown, (what, unknown)


WITHOUT_PANEL = {
    *("gateway_up", "disk_low", "disk_size_bytes", "budgets_ending_sites", "release_state_seconds", "queue_runs"),
    *("run_attempts", "run_lives", "run_missing_sites", "run_rounds_wanted", "run_waits_seconds"),
    *("run_waits_until_seconds", "serving_site_problem", "rounds", "received_bytes", "link_calls"),
    *("info", "scrape_seconds", "run_failures", "expiring_left_seconds", "process_hung", "site_process_hung"),
}
"""Families for alerts and queries. A new family needs a panel, or an entry here."""


def test_every_metric_family_has_a_panel(control_plane):
    panels = json.loads((FILES / "grafana.json").read_text())["panels"]
    shown = {name for panel in panels for target in panel["targets"] for name in WORDS.findall(target["expr"])}
    families = text_string_to_metric_families(control_plane.client().get("/metrics").text)
    names = {family.name for family in families if family.name.startswith("fedfleet_")}
    missing = {name for name in names if not shown & {name, f"{name}_total", f"{name}_bucket"}}
    assert missing == {f"fedfleet_{name}" for name in WITHOUT_PANEL}


def test_every_alert_has_an_action_and_a_test():
    rules = yaml.safe_load((FILES / "alerts.yaml").read_text())["groups"][0]["rules"]
    tests = (FILES / "alerts_test.yaml").read_text()
    for rule in rules:
        assert {"summary", "action"} <= set(rule["annotations"]), rule["alert"]
        assert rule["labels"]["severity"] in ("warning", "critical")
        assert rule["alert"] in tests or rule["expr"].split(" > ")[0] in tests, rule["alert"]


def promtool(*arguments, **options):
    program = shutil.which("promtool")
    if program is None:
        pytest.skip("no promtool: apt-get install prometheus")
    ran = subprocess.run([program, *arguments], capture_output=True, text=True, check=False, timeout=60, **options)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout + ran.stderr


@pytest.mark.extended
def test_promtool_finds_nothing_wrong_with_metrics_rules_and_dashboard(control_plane, tmp_path):
    assert promtool("check", "metrics", input=control_plane.client().get("/metrics").text) == ""
    alerts = (FILES / "alerts.yaml").read_text().count("- alert:")
    assert f"{alerts} rules found" in promtool("check", "rules", str(FILES / "alerts.yaml"))
    assert "SUCCESS" in promtool("test", "rules", str(FILES / "alerts_test.yaml"))
    ready = {"$__rate_interval": "5m", "$project": ".*", "$run": ".*"}
    queries = [
        {"record": f"panel:{number}", "expr": re.sub(r"\$\w+", lambda found: ready[found.group()], expression)}
        for number, (_, expression) in enumerate(expressions())
    ]
    file = tmp_path / "queries.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": queries}]}))
    assert f"{len(queries)} rules found" in promtool("check", "rules", str(file))
