import pytest

from tests.support import control_planes
from tests.support.databases import store_backend as store_backend


@pytest.fixture
def control_plane(tmp_path):
    """A control plane with two sites, two runs and a model."""
    made = control_planes.create(tmp_path)
    control_planes.fill(made.store, tmp_path)
    yield made
    made.store.close()


@pytest.fixture(scope="module")
def shared_control_plane(tmp_path_factory, store_backend):
    """A module-scoped ``control_plane``, for tests that do not change it."""
    folder = tmp_path_factory.mktemp("centre")
    made = control_planes.create(folder)
    control_planes.fill(made.store, folder)
    yield made
    made.store.close()
