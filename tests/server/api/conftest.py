import pytest

from tests.support import rooms


@pytest.fixture
def room(tmp_path):
    """A control plane with two sites, two runs and a model."""
    made = rooms.open_room(tmp_path)
    rooms.fill(made.store, tmp_path)
    yield made
    made.store.close()


@pytest.fixture(scope="module")
def same_room(tmp_path_factory):
    """A module-scoped ``room``, for tests that do not change it."""
    folder = tmp_path_factory.mktemp("room")
    made = rooms.open_room(folder)
    rooms.fill(made.store, folder)
    yield made
    made.store.close()
