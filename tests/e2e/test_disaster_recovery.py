"""A centre is lost during a secure run, and restored from a backup that predates renewals and a revocation."""

import shutil
import time

import pytest

from fl.journal.event_log import load_state
from fl.secagg.storage import load_ledger
from tests.e2e.test_control_plane import until
from tests.e2e.test_moved_home import output_of
from tests.support import gates
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes, renew_certificates

pytestmark = [pytest.mark.federation, pytest.mark.timeout(1200), pytest.mark.extended]

SITES = {"site-1", "site-2", "site-3", "site-4"}
RUN = {
    "run": {"name": "hidden", "rounds": 100_000, "seed": 11},
    "task": {"name": "digits", "network": "linear"},
    "round": {"min_online": 3, "quorum": 3, "deadline_s": 180.0},
    "evaluation": {"sites_every": 0},
    "secagg": {"weight_cap": 500},
}


def test_sites_reconnect_and_the_run_resumes_without_the_site_that_was_revoked_after_the_backup(
    tmp_path, tmp_path_factory
):
    centre, file = RealCentre(tmp_path, sites=4), str(tmp_path / "centre.backup")
    home = centre.home

    def ledger():
        return load_ledger(tmp_path / "site-1" / "secagg" / "ledger.json")

    def sites_seen_since(since_s):
        with centre.client() as client:
            return {site for site in SITES if (client.site(site).row.seen_s or 0) > since_s}

    try:
        centre.wait(lambda: online_nodes(home) == SITES, "the sites")
        gates.pace(gates.gates_of(tmp_path), 3.0)
        name = gates.start(home.path, tmp_path_factory.mktemp("code"), RUN).name
        until(centre, name, lambda run: run.rounds_done >= 1, timeout_s=600)
        output_of("server", "backup", file, home=home)
        renew_certificates(centre)
        version = ledger().roster_version
        output_of("server", "site", "revoke", "site-4", home=home)
        centre.wait(lambda: ledger().roster_version > version, "a round with the new roster")
        centre.crash()
        shutil.rmtree(home.path)

        restored_s = time.time()
        output_of("server", "restore", file, home=home)
        backed_up = load_state(home.runs / name).committed_rounds
        assert 1 <= backed_up < max(entry.round for entry in ledger().runs.values())
        centre.start()
        centre.wait(lambda: sites_seen_since(restored_s) >= SITES - {"site-4"}, "the reconnection")
        assert online_nodes(home) == set()
        assert load_state(home.runs / name).committed_rounds == backed_up

        output_of("server", "confirm", "--yes", "--revoke-site", "site-4", home=home)
        until(centre, name, lambda run: run.rounds_done >= backed_up + 3, timeout_s=600)
        assert set(load_state(home.runs / name).rounds[backed_up + 3].sum.survivors) == SITES - {"site-4"}
        assert online_nodes(home) == SITES - {"site-4"}
        output_of("server", "audit", "verify", home=home)
    finally:
        centre.end()
