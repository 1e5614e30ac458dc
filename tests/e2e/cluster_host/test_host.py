"""``make test-host`` from start to end, on an SSH host that manages a real Kubernetes."""

import pytest

from helm.tools import program
from tests.support.cluster import closed_network, k3s_addons, network_policies
from tests.support.cluster.kube import CACHE
from tests.support.cluster.ssh_hosts import cluster_hosts
from tests.support.fleet.acceptance_run import HostTest
from tests.support.fleet.mirror import Mirror

pytestmark = [pytest.mark.cluster, pytest.mark.extended("host"), pytest.mark.timeout(3600)]


def test_the_host_test_passes_on_an_existing_cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("h")
    with (
        closed_network.cluster(7) as kube,
        network_policies.enforced(kube),
        cluster_hosts(folder, 1, kube.node_address, kube.pod_cidr, state=kube.state) as net,
        Mirror(helm=program()) as mirror,
    ):
        k3s_addons.provide_default_class(kube, volumes=3)

        with HostTest(net.hosts[0], folder, mirror, {"FEDFLEET_CACHE": str(CACHE)}, DISTRO="existing") as test:
            assert test.process.wait() == 0, test.report

        others = {title: status for title, status in test.statuses.items() if status != "passed"}
        assert others == {"Verify the use of the GPU": "not applicable"}
        assert "3 secure rounds with 3 sites" in test.report
        assert "[pod/fl-site-" in test.report, "the diagnostics have the pods' logs"
        assert not test.leftovers()
        assert not kube.list("Deployment", version="apps/v1")
