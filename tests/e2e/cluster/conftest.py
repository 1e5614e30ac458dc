"""Fixtures that start the test cluster for this directory and remove it afterwards.

``FEDFLEET_KEEP_CLUSTER=1`` reuses a running cluster and leaves it up. ``FEDFLEET_KEEP_IMAGES=1`` reuses the last built
images, even if the sources have changed. Parallel workers need both.
"""

import os
from pathlib import Path

import pytest
from xdist.scheduler import LoadScopeScheduling

from tests.support.cluster.built import load_images
from tests.support.cluster.centre import Centre
from tests.support.cluster.kube import Kube, script
from tests.support.cluster.sites import SITES, Fleet

GROUPS = {
    "charts": (
        "test_centre",
        "test_sign_in",
        "test_traefik",
        "test_workloads",
        "test_serving",
        "test_restore",
        "test_sites",
    ),
    "fleet": ("test_fleet",),
    "pods": ("test_pods", "test_gpus", "test_apis", "test_upgrades"),
}
"""The files of each worker, in order. The first group shares one federation, of which its last test removes a site."""
GROUP_OF = {file: group for group, files in GROUPS.items() for file in files}


class ByGroup(LoadScopeScheduling):
    """Replaces xdist's ``loadgroup``, whose marker has no effect with pytest 9.2 and xdist 3.8."""

    def _split_scope(self, nodeid):
        file = nodeid.partition("::")[0]
        return GROUP_OF.get(Path(file).stem, file)


def pytest_xdist_make_scheduler(config, log):
    return ByGroup(config, log) if config.option.dist == "loadgroup" else None


def pytest_collection_modifyitems(items):
    own = {index: item for index, item in enumerate(items) if item.path.parent == Path(__file__).parent}
    ordered = sorted(own.values(), key=lambda item: list(GROUP_OF).index(item.path.stem))
    for index, item in zip(own, ordered, strict=True):
        items[index] = item


@pytest.fixture(scope="session")
def kube():
    if os.geteuid() != 0:
        pytest.fail("the test cluster needs root: control groups, network namespaces, mounts")
    script("up.sh")
    try:
        yield Kube()
    finally:
        if not os.environ.get("FEDFLEET_KEEP_CLUSTER"):
            script("down.sh")


@pytest.fixture(scope="session")
def task_image(kube):
    """The image that task pods run."""
    return load_images("site-torch")[0]


@pytest.fixture(scope="session")
def site_image(kube):
    """The image of a site's own pod."""
    return load_images("site")[0]


@pytest.fixture(scope="session")
def server_image(kube):
    """The image of the centre."""
    return load_images("server")[0]


@pytest.fixture(scope="session")
def serving_image(kube):
    """The image of the model servers."""
    return load_images("serving")[0]


@pytest.fixture(scope="session")
def centre(kube, server_image, tmp_path_factory):
    """The centre in the cluster."""
    made = Centre(kube, tmp_path_factory.mktemp("centre"), server_image, approval="operator")
    try:
        made.start()
        yield made
    finally:
        made.close()


@pytest.fixture(scope="session")
def fleet(kube, centre, site_image, task_image, tmp_path_factory):
    """Three sites that have joined and are ready."""
    made = Fleet(kube, tmp_path_factory.mktemp("fleet"), (site_image, task_image), centre)
    try:
        for site in SITES:
            made.invite(site)
            made.install(site)
        for site in SITES:
            centre.approve(site)
        made.wait_ready(*SITES)
        yield made
    finally:
        made.close()
