"""The throwaway certificates of SuperLink, the link and the runner, as OpenSSL verifies them at other times."""

import subprocess
import time

import pytest

from edge.home import Home
from edge.link.superlink.local import LOCAL, local_certificate
from fl.link.certificates import for_loopback
from server.flower import certificates

DAY_S = 86_400
YEAR_S = 365 * DAY_S


def of_superlink(directory):
    files = certificates.create(directory)
    return files.ca, files.certificate


def of_link(directory):
    home = Home(directory)
    for folder in (home.keys, home.certificates, home.local_ca.parent):
        folder.mkdir(parents=True, exist_ok=True)
    local_certificate(home)
    return home.local_ca, home.certificates / LOCAL[0]


def of_runner(directory):
    ca, certificate, _ = for_loopback("fedfleet runner")
    (directory / "ca.pem").write_bytes(ca)
    (directory / "server.pem").write_bytes(certificate)
    return directory / "ca.pem", directory / "server.pem"


@pytest.mark.parametrize("create", [of_superlink, of_link, of_runner])
@pytest.mark.parametrize("offset_s", [-50 * YEAR_S, -20 * 60, 31 * DAY_S, 80 * YEAR_S])
def test_a_certificate_survives_a_long_uptime_and_a_corrected_clock(tmp_path, create, offset_s):
    ca, certificate = create(tmp_path)
    verified_s = int(time.time()) + offset_s
    command = ["openssl", "verify", "-x509_strict", "-attime", str(verified_s), "-CAfile", ca, certificate]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
