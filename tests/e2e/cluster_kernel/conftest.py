"""A cluster whose second node runs Debian's own kernel under QEMU: ``bash .ci/cluster kernel``."""

import pytest

from tests.support.cluster import closed_network

CLUSTER_INDEX = 1


@pytest.fixture(scope="session")
def kube():
    with closed_network.cluster(CLUSTER_INDEX, "server", "site") as kube:
        closed_network.add_vm(kube, "server", "site")
        yield kube
