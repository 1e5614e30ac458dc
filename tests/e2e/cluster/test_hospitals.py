"""The fleet tutorial on a real cluster behind Squid and HAProxy, followed by a long outage of one site."""

import datetime
import json

import pytest

from edge.runner.pods.spec import MANAGED_BY
from fl.privacy import ledger
from tests.support import proxies
from tests.support.cluster.hospitals import CENTRE, LOGIN, SITES, Hospitals, documented, tutorial_files
from tests.support.fleet import hosts
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(bool(hosts.missing()), reason=hosts.missing()),
    proxies.needs_squid,
    proxies.needs_haproxy,
]

CERTIFICATE_S = 90


@pytest.fixture(scope="module")
def hospitals(kube, task_image, site_image, tmp_path_factory):
    with Hospitals(kube, tmp_path_factory.mktemp("operator"), tutorial_files(), CERTIFICATE_S) as made:
        yield made


def test_the_doctor_names_the_issuer_of_a_tls_inspecting_proxy(hospitals):
    with hospitals.proxy(login=LOGIN, inspect=True) as inspecting:
        hospitals.write_fleet_file(lyon_proxy=inspecting)
        try:
            output = hospitals.run("fl fleet doctor fleet.yaml --site lyon || echo failed")
        finally:
            hospitals.write_fleet_file()
    assert proxies.INSPECTION_CA in " ".join(output.split()), output
    assert "TLS inspection" in output
    assert output.endswith("failed\n")


def test_sites_whose_only_way_out_is_a_proxy_are_rolled_out_and_enrol(hospitals):
    hospitals.run("fl fleet doctor fleet.yaml")
    hospitals.run("fl fleet plan fleet.yaml", status=2)
    output = hospitals.apply()
    assert "smoke run run.toml with berlin" in output
    assert hospitals.run("fl fleet plan fleet.yaml").count("up to date") == len(SITES)
    assert CENTRE in hospitals.balancer.server_names()  # its only route
    assert {request.user for request in hospitals.lyon_proxy.requests() if request.status == 200} == {"lyon"}
    password = LOGIN.partition(":")[2]
    assert password not in output + hospitals.describe() + json.dumps(hospitals.kube.list("ConfigMap"))


def test_the_tutorial_ends_with_secure_rounds_in_task_pods(hospitals):
    output = hospitals.run(documented("fl run start secure.toml"))
    assert "round 2: 3 sites" in output
    assert "run completed: 2 of 2 rounds" in output
    for site in SITES:
        assert hospitals.kube.pods(f"fl-hospital-tasks-{site}", f"app.kubernetes.io/managed-by={MANAGED_BY}")


def test_one_command_brings_back_an_expired_site_with_its_keys_and_privacy_ledger(hospitals):
    private = (hospitals.folder / "secure.toml").read_text().replace("weight_cap = 400", "[privacy]\nepsilon = 4.0")
    (hospitals.folder / "private.toml").write_text(private)
    hospitals.run("fl run start private.toml")
    ledger_file = hospitals.state_file("lyon", f"secagg/{ledger.FILE}")
    # Only the TLS key is replaced. The roster names the identity key, and SuperLink the node key.
    kept = [ledger_file, *(hospitals.state_file("lyon", name) for name in ("keys/node.key", "secagg/identity.key"))]
    before = [path.read_bytes() for path in kept]
    assert all(before)

    def has_expired():
        expires = datetime.datetime.fromisoformat(hospitals.site("lyon")["certificate_expires"])
        return expires < datetime.datetime.now(datetime.UTC)

    hospitals.lyon_proxy.stop()
    wait_until(has_expired, 2 * CERTIFICATE_S, "the certificate does not expire", tick_s=5)
    hospitals.lyon_proxy.start()
    hospitals.apply("--site", "lyon")

    assert not has_expired()
    after = [path.read_bytes() for path in kept]
    assert after[1:] == before[1:]
    assert after[0].startswith(before[0])
    # The rollout's smoke test has no noise, which the ledger records without a charge.
    assert all("unprotected" in json.loads(line) for line in after[0].removeprefix(before[0]).splitlines())
    assert "round 2: 3 sites" in hospitals.run("fl run start private.toml")
    assert ledger_file.read_bytes().startswith(after[0])
    assert ledger_file.stat().st_size > len(after[0])
