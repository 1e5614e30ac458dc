"""Several sites in the cluster that the first of them installs, as ``make test-host`` has them."""

import pytest

from edge.fleet.commands.maintenance_commands import _remove_sites
from edge.fleet.init.detection import OWN_KUBECONFIGS
from tests.edge.fleet.test_distros import bundle_of
from tests.support.fleet import made

pytestmark = pytest.mark.extended

VOLUMES = {
    "k3s": "/var/lib/rancher/k3s/storage/pvc-1_fl-lyon_fl-site-home",
    "microk8s": "/var/snap/microk8s/common/default-storage/fl-lyon-fl-site-home-pvc-1",
}


@pytest.mark.parametrize("distro", VOLUMES)
def test_sites_that_share_a_host_and_its_gpu_are_installed_and_removed(tmp_path, distro):
    (tmp_path / "source").mkdir()
    made.sandbox_bundle(tmp_path, **bundle_of(tmp_path / "source"))
    berlin = {"host": "shared", "distro": distro, "gpu": {"count": 1}}
    lyon = berlin | {"distro": "existing", "kubernetes": {"kubeconfig": OWN_KUBECONFIGS[distro]}}
    lyon |= {"namespace": "fl-lyon", "release_name": "fl-lyon", "values": {"fullnameOverride": "fl-site"}}
    session = made.sandboxes(tmp_path, {"berlin": berlin, "lyon": lyon})
    host = session.host("berlin", gpus=1)
    host.root.with_name("lyon").symlink_to(host.root)
    with session.connect(executes=True) as connections:
        for site in ("berlin", "lyon"):
            for action in ("stage", "release"):
                (answer,) = connections.each([site], action, parallel=1)
                assert answer.ok, answer.error
    volume = host.file(VOLUMES[distro])
    volume.mkdir(parents=True)
    host.file("/usr/bin/sleep").write_text(f"#!/bin/sh\nrmdir {volume}\n")  # a provisioner that takes a moment
    host.file("/usr/bin/sleep").chmod(0o755)

    answers = _remove_sites(session, parallel=20)

    assert [(answer.site, answer.error) for answer in answers] == [("lyon", ""), ("berlin", "")]
    assert not host.state["revisions"]
    assert not host.state["active"]
    assert not host.file("/var/lib/fedfleet").exists()
