"""Builds egress logs and privacy ledgers as a running site does."""

import json

from edge.home import Home
from edge.owner import egress
from edge.owner.egress.reader import Reader
from edge.request import SiteRequest
from fl.privacy.ledger import Charge, Ledger, ledger_path
from fl.protocol.release import Release
from fl.protocol.study import Study
from tests.support.policies import OPEN

APP = "ab" * 32


def make_home(path, policy=OPEN):
    home = Home(path)
    home.secagg.mkdir(parents=True)
    home.site_file.write_text('id = "berlin"\ngateways = ["127.0.0.1:8443"]\n')
    if policy is not None:
        home.policy.write_text(policy)
    return home


def request(*, is_builtin=True, **study):
    stated = {"run": "heart-1", "project": "cardio", "submitter": "ada", "purpose": "Predict risk", **study}
    return SiteRequest(study=Study(**stated), run_id=7, message_type="train", app_digest=APP, is_builtin=is_builtin)


def send(home, count=1, *, protection="plain", dataset="heart", **study):
    release = Release(request="train", protection=protection, columns=("age", "ill"), rows=800)
    for _ in range(count):
        egress.record(home, request(**study), dataset=dataset, release=release, bytes_sent=1024)


def refuse(home, reason="outside hours.work", **study):
    egress.record(home, request(**study), dataset="heart", release=None, bytes_sent=100, refusal=reason)


def charge(home, budget="", run="run"):
    """Charge the ledger as a task does, and return the number of lines that it has."""
    ledger = Ledger(ledger_path(home.secagg, budget))
    number = ledger.read().lines + 1
    ledger.charge(Charge(run=run, round=number, rho=0.01, answers=1000, terms="", question=str(number)))
    return number


def send_private(home, count=1, *, budget="", **study):
    """Charge the ledger and log the reply, with a total ε of 0.5 per charge."""
    for _ in range(count):
        total = 0.5 * charge(home, budget)
        release = Release(
            request="train", protection="noised", columns=("age", "ill"), rows=800, epsilon=0.5, epsilon_total=total
        )
        egress.record(home, request(**study), dataset="heart", release=release, bytes_sent=1024)


def entries(home, event="reply"):
    """Parse the log's files without the product's reader."""
    lines = [line for path in sorted(home.egress.glob("*.jsonl")) for line in path.read_bytes().splitlines()]
    return [entry for entry in map(json.loads, lines) if event in (None, entry["event"])]


def findings(home):
    """Verify the log, and return each finding's text with whether the owner has accepted it."""
    reader = Reader(home.egress)
    list(reader.forward())
    return [(finding.text, finding.accepted is not None) for finding in reader.findings]
