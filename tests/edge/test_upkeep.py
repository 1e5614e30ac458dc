"""What expires or grows at a site is bounded, or reported in advance."""

import asyncio
import datetime
import hashlib
import shutil
import time

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from edge.home import Home
from edge.link import upkeep
from edge.link.show import status_now
from edge.owner.approvals import store
from edge.runner.executors import secagg_files
from edge.runner.task import clientapp
from fl.errors import NotNowError
from fl.link import certificates, report
from fl.privacy.cost import rho_of
from fl.privacy.ledger import FILE, Charge, Ledger
from tests.support.approvals import POLICY, a_home, a_request, ask, store_decision, task_bundle
from tests.support.link.world import until, world

DAY_S = 86_400


def approve(home, *, age_days, days_left, idle_days=0):
    with pytest.raises(NotNowError):
        ask(home, a_request())
    (entry,) = store.entries(home)
    now_s = time.time()
    decision = store.Decision(verdict="approved", at_s=now_s - age_days * DAY_S, until_s=now_s + days_left * DAY_S)
    store_decision(home, entry, decision)
    store.touch(home, entry.scope, now_s - idle_days * DAY_S)
    return entry.id


def warnings(home):
    return "\n".join(status_now(home)["warnings"])


@pytest.mark.parametrize(
    ("age_days", "days_left", "idle_days", "warns"),
    [(300, 31, 0, False), (300, 29, 31, True), (300, 29, 40, False), (1, 7, 0, False), (7, 1, 0, True)],
)
def test_the_status_warns_before_the_approval_of_a_used_study_expires(tmp_path, age_days, days_left, idle_days, warns):
    home = a_home(tmp_path)
    study = approve(home, age_days=age_days, days_left=days_left, idle_days=idle_days)
    assert (f"fl site study approve {study} --until" in warnings(home)) is warns


def test_a_running_link_logs_an_ending_approval_and_reports_it_to_the_centre(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(upkeep, "LOG_INTERVAL_S", 0.05)

    async def scenario():
        async with world(tmp_path) as site:
            site.home.policy.write_text(POLICY)
            study = approve(site.home, age_days=300, days_left=10)
            await until(lambda: f"the approval of study {study} expires" in caplog.text)
            sent = report.from_json(site.status.report().to_json())
            assert sent.approval_ends_s == store.find(site.home, study).decision.until_s

    asyncio.run(scenario())


def test_the_status_warns_of_a_nearly_spent_budget_and_survives_a_damaged_ledger(tmp_path):
    home = a_home(tmp_path, "version = 2\n[privacy]\nepsilon = 8.0\ndelta = 1e-6\n")
    home.secagg.mkdir()
    for run in "abc":
        assert "privacy budget" not in warnings(home)
        charge = Charge(run=run, round=1, rho=0.3 * rho_of(8.0, 1e-6), answers=1, terms="", question="")
        Ledger(home.secagg / FILE).charge(charge)
    assert "spent 90 % of its privacy budget" in warnings(home)
    (home.secagg / FILE).write_text("damaged\n")
    assert "90 %" not in warnings(home)


@pytest.mark.parametrize(("free_gib", "warns"), [(6, False), (4, True)])
def test_the_owner_is_warned_of_low_disk_space(tmp_path, monkeypatch, free_gib, warns):
    usage = shutil.disk_usage(tmp_path)._replace(total=100 << 30, free=free_gib << 30)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert any("of disk space left" in line for line in upkeep.warnings(a_home(tmp_path), time.time())) is warns


def test_only_the_most_recently_used_apps_stay_unpacked(tmp_path, monkeypatch):
    monkeypatch.setattr(clientapp, "MAX_UNPACKED_APPS", 2)
    apps = clientapp.UnpackedApps(tmp_path)
    bundles = {name: task_bundle({f"{name}.py": b"pass"}) for name in "abc"}
    for name, expected in [("a", "a"), ("b", "ab"), ("a", "ab"), ("c", "ac"), ("b", "bc")]:
        apps.unpack(bundles[name], hashlib.sha256(bundles[name]).hexdigest())
        assert sorted(path.stem for path in tmp_path.glob("*/?.py")) == list(expected)


def test_the_owner_is_warned_before_the_clusters_ca_expires_unless_it_has_a_successor(tmp_path, monkeypatch):
    def warnings_after(days):
        found = upkeep.warnings(Home(tmp_path), time.time() + days * 86_400)
        return [line for line in found if "rotate-ca" in line]

    def authority(days):
        key = ec.generate_private_key(ec.SECP256R1())
        now = datetime.datetime.now(datetime.UTC)
        return certificates.pem(certificates.authority(key, "k3s", since=now, until=now + datetime.timedelta(days)))

    monkeypatch.setattr(upkeep, "CLUSTER_CA", tmp_path / "ca.crt")
    assert not warnings_after(3470)
    upkeep.CLUSTER_CA.write_bytes(authority(3650))
    assert not warnings_after(3460)
    assert len(warnings_after(3470)) == 1
    upkeep.CLUSTER_CA.write_bytes(authority(3650) + authority(7300))
    assert not warnings_after(3470)


def test_a_secure_aggregation_ledger_of_any_age_fits_into_a_pod_and_returns(tmp_path):
    site, pod, file = tmp_path / "site", tmp_path / "pod", tmp_path / "file"
    site.mkdir()
    assert secagg_files.volume_mib(site) == 16
    ledger = bytes(20 * 2**20)
    (site / "ledger.json").write_bytes(ledger)
    assert secagg_files.volume_mib(site) == 16 + 2 * 20
    secagg_files.pack(site, file)
    before = secagg_files.unpack(file, pod)
    (pod / "ledger.json").write_bytes(ledger + b"run")
    assert secagg_files.changed(pod, before, file)
    secagg_files.keep(file, site)
    assert (site / "ledger.json").stat().st_size == len(ledger) + 3
