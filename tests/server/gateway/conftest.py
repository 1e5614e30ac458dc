import contextlib

import pytest

from tests.support.centre import centre
from tests.support.gateway.runs import Run


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """One centre for the tests of a module; each test has sites of its own."""
    with centre(tmp_path_factory.mktemp("centre") / "home", sites=(), executor=True, lost_after_s=5.0) as it:
        yield it


@pytest.fixture(scope="module")
def endless(shared, request):
    """A run that sends to all online nodes. It is shared by the module's tests, because starting it takes seconds."""
    return Run(shared, rounds=1_000_000, nodes=request.module.NODES, **{"size-mib": 6.0, "timeout-s": 600.0})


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


@pytest.fixture
def run(running, endless):
    """The endless run, from its next round on."""
    endless.only(running.sites[name].node_id for name in running.pair)
    return endless
