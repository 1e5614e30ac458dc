"""What each release stored still opens, with the values that the release itself reported."""

import hashlib
import json
import tomllib
from pathlib import Path

import pytest
from sqlalchemy import text

from edge.home import Home as SiteHome
from edge.owner.approvals import reasons, store
from fl import cli, load_state, read_journal
from server.home import Home
from server.views.model import models
from tests.support import stored_states

pytestmark = pytest.mark.guarantee


@pytest.fixture(params=stored_states.RELEASES)
def known(request, tmp_path):
    stored_states.unpack(request.param, tmp_path)
    return stored_states.expected(request.param)


@pytest.fixture
def fl(capsys):
    def run(home, *words):
        status = cli.run([*words, "--home", str(home), "--json"])
        out, err = capsys.readouterr()
        assert status == 0, out + err
        return json.loads(out)

    return run


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_the_centre_keeps_its_runs_models_and_audit_log(known, tmp_path, fl):
    home = Home(tmp_path / "centre")
    store = home.open_store()
    with store.read() as session:
        states = dict(session.execute(text("select name, state from runs where state != 'deleted'")).all())
        rows = models.models(session, home).items
    store.close()
    assert states == known["runs"]
    assert {str(row.number): row.digest for row in rows if not row.erased} == known["models"]
    assert {alias: row.digest for row in rows for alias in row.aliases} == known["aliases"]
    for row in rows:
        assert row.erased or hashlib.sha256(Path(row.path).read_bytes()).hexdigest() == row.digest
    assert fl(home.path, "server", "audit", "verify", "--expect-hash", known["audit_chain"])["holds"]


def test_each_journal_keeps_its_events_and_metrics(known, tmp_path):
    for name in known["runs"]:
        journal = tmp_path / "centre" / "runs" / name
        stored = lines(journal / "events.jsonl")
        assert [record.event.kind for record in read_journal(journal)] == [line["event"] for line in stored]
        rounds = load_state(journal).rounds
        metrics = {number: dict(entry.committed.metrics) for number, entry in rounds.items() if entry.committed}
        assert metrics == {line["round"]: line["metrics"] for line in stored if line["event"] == "round_committed"}


def test_each_site_keeps_its_studies_privacy_loss_and_egress_log(known, tmp_path, fl):
    for name, site in known["sites"].items():
        home = tmp_path / "sites" / name
        entries = [entry for file in sorted(home.glob("egress/*.jsonl")) for entry in lines(file)]
        listed = fl(home, "site", "study", "list")
        studies = {study["digest"]: study["state"] for study in listed}
        for study in (study for study in listed if study["unconfirmed"]):  # approved when any selection was allowed
            assert tomllib.loads((home / "policy.toml").read_text())["version"] == 2
            assert all(reason.endswith("which is not declared") for reason in study["unconfirmed"])
            assert study["state"] == "pending"
            studies[study["digest"]] = "approved"
        allowed = {entry.scope.digest for entry in store.entries(SiteHome(home)) if entry.own_state(0) == "allowed"}
        for study in (study for study in listed if study["digest"] in allowed and study["state"] == "pending"):
            assert study["reasons"]  # its next request meets today's closed defaults
            assert all(it == reasons.UNMASKED or it.endswith("does not declare.") for it in study["reasons"])
            studies[study["digest"]] = "allowed"
        assert studies == site.get("studies", {})
        if "epsilon" in site:
            privacy = fl(home, "site", "privacy")
            populations = {"": privacy, **privacy["populations"]} if "populations" in privacy else {"": privacy}
            found = {population: spent["epsilon"] for population, spent in populations.items()}
            assert found == pytest.approx(site["epsilon"], rel=1e-9)
        if entries:
            verified = fl(home, "site", "log", "verify")
            assert (verified["ok"], verified["entries"]) == (True, len(entries))
            assert verified["last"]["check"] == entries[-1]["check"]
