"""A real Prometheus with the shipped alert rules, and the totals that it must have."""

import collections
import json
import os
from pathlib import Path

import httpx
import yaml

import server.monitoring
from fl.system.network import ports
from fl.system.processes.supervision import Group, program
from tests.support.soak.schedule import CENTRE
from tests.support.soak.workloads import events_of, final_events
from tests.support.waiting import wait_until

RULES = Path(*server.monitoring.__path__) / "alerts.yaml"
SPEED_UP = 120
"""Divides each rule's ``for``. The expressions are unchanged."""
UNIT_MS = {"s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
CENTRE_ALERTS = {
    "host": "FedfleetDown",
    "database": "FedfleetDown",
    "gateway": "FedfleetGatewayDown",
    "disk": "FedfleetDiskCritical",
}
SITE_ALERTS = {"host": "FedfleetSiteAway", "connection": "FedfleetSiteAway", "disk": "FedfleetSiteProblem"}


def alert_of(fault):
    """Return the query for the alert that a lasting fault must raise."""
    is_centre = fault.host == CENTRE
    labels = {} if is_centre else {"site": fault.host}
    if fault.action == "hang":
        name = "FedfleetProcessHung" if is_centre else "FedfleetSiteProcessHung"
        labels["process"] = fault.target
    else:
        name = (CENTRE_ALERTS if is_centre else SITE_ALERTS)[fault.target]
    if name == "FedfleetSiteProblem":
        labels["condition"] = "waiting"
    return _series("ALERTS", alertname=name, alertstate="firing", **labels)


def scaled_rules():
    rules = yaml.safe_load(RULES.read_text())
    for group in rules["groups"]:
        for rule in group["rules"]:
            if duration := rule.get("for"):
                rule["for"] = f"{int(duration[:-1]) * UNIT_MS[duration[-1]] // SPEED_UP}ms"
    return rules


class Prometheus:
    """Scrapes a federation's centre as the manual describes, until ``stack`` is closed."""

    def __init__(self, federation, stack):
        folder = federation.folder / "prometheus"
        folder.mkdir()
        control = json.loads((federation.home.path / "control.json").read_text())
        job = {
            "job_name": "fedfleet",
            "scheme": "https",
            "authorization": {"credentials_file": str(federation.scrape_token)},
            "tls_config": {"ca_file": str(federation.home.path / control["ca"])},
            "static_configs": [{"targets": [federation.address]}],
        }
        intervals = {"scrape_interval": "4s", "evaluation_interval": "2s"}
        config = {"global": intervals, "scrape_configs": [job], "rule_files": ["alerts.yaml"]}
        (folder / "alerts.yaml").write_text(yaml.safe_dump(scaled_rules()))
        (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
        address = f"127.0.0.1:{ports.free_port()}"
        argv = [program("prometheus", hint="apt-get install prometheus"), f"--web.listen-address={address}"]
        argv += [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data"]
        stack.enter_context(Group()).start("prometheus", argv, env=os.environ, log=folder / "log")
        self._http = stack.enter_context(httpx.Client(base_url=f"http://{address}", trust_env=False, timeout=60))
        wait_until(self._has_scraped, otherwise="Prometheus cannot scrape the centre", tick_s=0.5)

    def query(self, expression):
        response = self._http.get("/api/v1/query", params={"query": expression})
        return response.raise_for_status().json()["data"]["result"]

    def total(self, expression):
        return sum(float(series["value"][1]) for series in self.query(expression))

    def _has_scraped(self):
        try:
            return self.total("up") == 1
        except httpx.HTTPError:
            return False


def journal_totals(journals):
    """Count the journals' events without the centre's ingestion, by the query that must return the count."""
    totals = collections.Counter()
    for journal in journals:
        rounds = len(events_of(journal, "round_committed"))
        totals["fedfleet_rounds_total"] += rounds
        totals[_series("fedfleet_step_seconds_count", step="round")] += rounds
        for event in final_events(journal):
            totals[_series("fedfleet_runs", state=event["status"])] += 1
        totals["fedfleet_runs"] += 1
        for event in events_of(journal, "update_landed", "sum_landed"):
            replies = len(event["survivors"]) if event["event"] == "sum_landed" else 1
            totals['fedfleet_replies_total{outcome="landed",phase!="evaluate"}'] += replies
            totals["fedfleet_received_bytes_total"] += replies * event["size_bytes"]
        evaluations = len(events_of(journal, "evaluation_landed"))
        totals[_series("fedfleet_replies_total", outcome="landed", phase="evaluate")] += evaluations
        for event in events_of(journal, "reply_failed"):
            totals[_series("fedfleet_replies_total", outcome="failed")] += 1
            totals[_series("fedfleet_reply_errors_total", code=event["code"])] += 1
    return totals


def check_totals(total_of, journals):
    for query, expected in journal_totals(journals).items():
        if (scraped := total_of(query)) != expected:
            yield f"{query} is {scraped:g} in Prometheus, but {expected} in the journals"


def check_alerts_ended(prometheus, faults):
    """The alerts of hung processes are exempt, because they last for an hour."""
    for fault in faults:
        if fault.duration_s is None and fault.action != "hang" and prometheus.query(alert_of(fault)):
            yield f"{alert_of(fault)} still fires"


def _series(name, **labels):
    selectors = ",".join(f'{key}="{value}"' for key, value in labels.items())
    return f"{name}{{{selectors}}}"
