import pytest

from tests.support.runner import sites


@pytest.fixture
def make_site(tmp_path):
    with sites(tmp_path) as make:
        yield make


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """One site for the tests of a file."""
    with sites(tmp_path_factory.mktemp("shared")) as make:
        yield make(warm_apps=2, threads=3)


@pytest.fixture
def unconfined_site(site):
    """The shared site, whose custom code may write the test's files."""
    policy = site.policy.read_text()
    yield site.unconfine()
    site.policy.write_text(policy)
