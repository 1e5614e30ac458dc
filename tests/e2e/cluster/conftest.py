"""Fixtures that start the test cluster for this directory and remove it afterwards.

``FEDFLEET_KEEP_CLUSTER=1`` reuses a running cluster and leaves it up. ``FEDFLEET_KEEP_IMAGES=1`` reuses the last built
images, even if the sources have changed. Parallel workers need both.
"""

import os

import pytest

from tests.support.cluster.built import load_images
from tests.support.cluster.centre import Centre
from tests.support.cluster.kube import Kube, script
from tests.support.cluster.sites import ARBITRARY_IDS, SITES, Fleet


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
            made.install(site, podSecurity=ARBITRARY_IDS if site == "lyon" else {})
        for site in SITES:
            centre.approve(site)
        made.wait_ready(*SITES)
        yield made
    finally:
        made.close()
