"""A host renews its cluster's certificates, and the operator is told about old and ineffective image pins."""

import dataclasses
import datetime
import shlex
import subprocess

import pytest

from edge.fleet import doctor
from edge.fleet.config import Fleet
from edge.fleet.deploys import renewal
from edge.fleet.distros import k3s
from fl.link import certificates
from tests.support.fleet import made


@pytest.mark.parametrize(("days_left", "is_renewed"), [(61, False), (59, True), (-1, True), (None, False)])
def test_the_timer_renews_only_a_certificate_that_is_due(tmp_path, days_left, is_renewed):
    path = tmp_path / "server.crt"
    if days_left is not None:
        key = certificates.ec.generate_private_key(certificates.ec.SECP256R1())
        until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days_left)
        certificate = certificates.authority(key, "k3s", since=until - datetime.timedelta(days=365), until=until)
        path.write_bytes(certificates.pem(certificate))
    distro = dataclasses.replace(k3s.SERVER, certificates={str(path): "echo renewing"})
    line = renewal.service_text(distro).partition("ExecStart=")[2]
    done = subprocess.run(shlex.split(line), capture_output=True, text=True, check=False)
    assert ("renewing" in done.stdout) is is_renewed
    assert bool(done.returncode) is (days_left is None)


def image_findings(answers, **site):
    fleet = Fleet.from_dict(made.fleet_values({"a": site}))
    findings = doctor.findings(fleet, fleet.sites[0], answers, now=datetime.datetime.now(datetime.UTC))
    return [finding for finding in findings if finding.check == "images"]


def test_the_doctor_names_the_pins_beyond_the_three_newest_versions():
    pinned = {"registry.test:5000/other:0.1.0": "sha256:1"}
    for minor in (12, 11, 10, 9):
        assert not image_findings({"PinnedImages()": pinned})
        for suffix in (f":0.{minor}.0", f"@sha256:{minor}"):
            pinned[f"registry.test:5000/task{suffix}"] = f"sha256:{minor}"
    (finding,) = image_findings({"PinnedImages()": pinned})
    assert "in registry.test:5000/task:0.9.0 registry.test:5000/task@sha256:9; do" in finding.command


def test_the_doctor_warns_if_the_clusters_containerd_ignores_pins():
    existing = {"distro": "existing", "kubernetes": {"kubeconfig": "/etc/kubernetes/admin.conf"}}
    old = {"ContainerRuntimes()": {"containerd": "1.6.20"}}
    assert "tasks.prePull" in image_findings(old, **existing)[0].command
    assert not image_findings(old)
    assert not image_findings({"ContainerRuntimes()": {"containerd": "1.7.24"}}, **existing)
