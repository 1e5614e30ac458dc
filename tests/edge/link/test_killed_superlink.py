"""On the SuperLink route, no round stalls when SuperLink crashes between a database write and its response.

At each of these points, unmodified Flower loses a message: it marks the message as delivered and never resends it.
"""

import pytest

from tests.support import killed_superlink
from tests.support.centre import centre
from tests.support.link.sites import Echo, RunningSite, online, wait

pytestmark = [pytest.mark.federation, pytest.mark.timeout(600)]

INSTANTS = [
    ("runtime.push_messages", 1),
    ("fleet.pull_messages", 1),
    ("fleet.pull_object", 3),
    ("fleet.confirm_message_received", 1),
    ("fleet.push_messages", 1),
    ("fleet.push_object", 1),
    ("fleet.push_object", 4),
    ("claim_replies", 1),
    ("runtime.pull_messages", 1),
    ("runtime.pull_object", 2),
    ("runtime.confirm_message_received", 1),
]


@pytest.fixture(scope="module")
def it(tmp_path_factory):
    """A centre with one site and an endless run."""
    home = tmp_path_factory.mktemp("killed")
    with pytest.MonkeyPatch.context() as patch:
        for name, value in killed_superlink.environment(home / "wish").items():
            patch.setenv(name, value)
        with centre(home / "centre", sites=("site-1",), executor=True, route="superlink") as made:
            site = RunningSite(made.group, made.sites["site-1"].home, [made.address])
            wait(made, lambda: online(made))
            made.run = Echo(made, home, rounds=1_000_000, nodes=1, **{"size-mib": 1.0, "timeout-s": 60.0})
            made.run.until(1)
            made.site, made.wish = site, home / "wish"
            made.group.children["superlink"].deaths.clear()
            yield made


@pytest.mark.parametrize(("step", "call"), INSTANTS)
def test_no_round_waits_for_a_message_lost_in_a_superlink_crash(it, step, call):
    before = len(it.run.rounds)
    lives = it.group.children["superlink"].lives
    killed_superlink.die_after(it.wish, step, call)
    wait(it, lambda: it.group.children["superlink"].lives > lives, 60)
    it.group.children["superlink"].deaths.clear()
    at = len(it.run.rounds)
    it.run.until(at + 2)
    for facts in it.run.rounds[before:]:
        assert facts["missing"] == 0, f"the round waited for its timeout: {facts}\n{it.site.logs()}"
        # The only unrecoverable case: Flower deletes a reply before it returns it.
        assert facts["answered"] or step == "runtime.pull_messages", facts
