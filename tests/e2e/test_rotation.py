"""A run continues while short-lived certificates are renewed and the CA is rotated."""

import contextlib
import os
import types
from pathlib import Path

import pytest
from cryptography import x509

from fl.system.files import write_atomic
from fl.system.network import ports
from fl.system.processes.supervision import Group, program
from server.home import Home
from server.processes import supervisor
from server.registry import join_tokens
from server.registry.registrar import Registrar, init_home
from server.settings.gateway import GatewayConfig
from server.settings.server import EnrolmentConfig, ServerConfig
from tests.support.link.sites import Echo, wait
from tests.support.policies import opened

pytestmark = [pytest.mark.federation, pytest.mark.extended]

LIFE_S = 42.0


def issuer_of(chain: Path) -> str:
    """Return the issuer of the first certificate in a chain."""
    return x509.load_pem_x509_certificate(chain.read_bytes()).issuer.rfc4514_string()


def test_no_message_is_dropped_while_certificates_are_renewed_and_the_ca_rotates(tmp_path):
    home, address = Home(tmp_path / "server"), f"127.0.0.1:{ports.free_port()}"
    config = ServerConfig(
        addresses=(address,),
        enrolment=EnrolmentConfig(approval="automatic", certificate_days=LIFE_S / 86_400),
        gateway=GatewayConfig(listen=(address,)),
    )
    init_home(home, config, roster_authority=None)
    registry, site = Registrar(home), tmp_path / "site"
    write_atomic(tmp_path / "token", join_tokens.invite(registry.enrolment, "berlin").encode(), mode=0o600)
    site.mkdir(mode=0o700)
    write_atomic(site / "policy.toml", opened())
    with Group() as group, contextlib.ExitStack() as stack:
        supervisor.start(group, home, say=print)
        control = stack.enter_context(home.connect())
        argv = [program("fl"), "site", "run", "--home", str(site), "--token", f"@{tmp_path / 'token'}"]
        group.start("site", argv, env=os.environ, log=tmp_path / "site.log")
        centre = types.SimpleNamespace(home=home.path, group=group, control=control)
        run = Echo(centre, tmp_path, rounds=1_000_000, nodes=1, **{"size-mib": 0.5, "timeout-s": 60.0})
        run.until(2)
        # With these limits a transfer is almost always in progress, and the run needs little CPU time.
        write_atomic(site / "policy.toml", opened("[limits]\ndownload_mbit_per_s = 8\nupload_mbit_per_s = 8\n"))

        def renewed() -> int:
            return (site / "link.log").read_text().count("the certificate was renewed")

        first = issuer_of(home.gateway / "server.crt")
        assert issuer_of(site / "certificates" / "chain.pem") == first
        registry.ca.rotate(overlap_days=config.enrolment.certificate_days)
        registry.refresh()  # as ``fl server rotate-ca`` does
        wait(centre, lambda: issuer_of(home.gateway / "server.crt") != first, LIFE_S + 30)
        assert renewed() >= 1
        second, before = issuer_of(home.gateway / "server.crt"), renewed()
        wait(centre, lambda: renewed() >= before + 2, 3 * LIFE_S)
        assert issuer_of(site / "certificates" / "chain.pem") == second
        run.until(len(run.rounds) + 3)
        rounds, log = run.rounds, (site / "link.log").read_text()
    registry.close()
    assert [facts for facts in rounds if facts["missing"] or facts["failed"]] == [], log
    assert len(rounds) > LIFE_S / 2
    assert "refuses" not in log, log
    assert log.count("the connection to the centre was lost") == 0, log
