import contextlib

import pytest

from server.gateway import nodes
from server.gateway.routing import router
from tests.support.centre import centre
from tests.support.gateway.direct import DirectCentre


@pytest.fixture(scope="module")
def shared(tmp_path_factory, request):
    """One centre for the tests of a module, whose recovery period is over; each test has sites of its own."""
    starts_runs = getattr(request.module, "STARTS_RUNS", False)
    home = tmp_path_factory.mktemp("centre") / "home"
    with contextlib.ExitStack() as stack:
        with pytest.MonkeyPatch.context() as starting:
            starting.setattr(nodes, "RECOVERY_S", 0.0)
            it = stack.enter_context(centre(home, sites=(), executor=starts_runs, lost_after_s=5.0))
        yield it


@pytest.fixture
def running(shared):
    """The shared centre with two new sites, whose nodes are unregistered after the test."""
    number = len(shared.registry.sites)
    shared.pair = [f"site-{number + 1}", f"site-{number + 2}"]
    for name in shared.pair:
        shared.add_site(name)
    yield shared
    for name in shared.pair:
        shared.registry.refused[name] = "the test is over"
        with contextlib.suppress(Exception):
            shared.control.unregister_node(shared.sites[name].node_id)


@pytest.fixture(scope="module", name="centre")
def direct_centre(tmp_path_factory):
    """A gateway without a SuperLink, whose recovery period is over."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(router, "TICK_S", 0.02)
        with pytest.MonkeyPatch.context() as starting:
            starting.setattr(nodes, "RECOVERY_S", 0.0)
            made = DirectCentre(tmp_path_factory.mktemp("centre"), reply_mib=1)
        with made:
            yield made


@pytest.fixture
def site(centre):
    """A new site's link with an open stream."""
    with centre.link() as made:
        yield made


@pytest.fixture
def app(centre):
    """A new run's ServerApp."""
    with centre.serverapp() as made:
        yield made
