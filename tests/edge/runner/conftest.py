import functools

import pytest

from tests.support.runner import sites


@pytest.fixture
def route():
    """The route of a test's messages; ``tests.support.runner.on_both_routes`` overrides it."""
    return "direct"


@pytest.fixture
def make_site(tmp_path, route):
    with sites(tmp_path) as make:
        yield functools.partial(make, route=route)


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with sites(tmp_path_factory.mktemp("shared")) as make:
        yield make(warm_apps=2, threads=3)


@pytest.fixture
def site(shared_site, route):
    """One site for the tests of a file, with a policy file that is not there yet. Its runner serves both routes."""
    shared_site.route = route
    return shared_site


@pytest.fixture
def unconfined_site(site):
    """The shared site, whose custom code may write the test's files."""
    policy = site.policy.read_text()
    yield site.unconfine()
    site.policy.write_text(policy)
