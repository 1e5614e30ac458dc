"""A real SuperLink's node list follows the site registry. Flower accepts each public key only once."""

import contextlib

import pytest

from fl.errors import InputError
from fl.system.network import ports
from fl.system.processes import supervision
from fl.system.processes.supervision import Group
from server.flower import certificates
from server.processes import superlink
from server.registry.flower_nodes import sync, unregister_unknown
from server.registry.join_tokens import reinvite
from server.registry.registrar import Registrar
from tests.support import members

pytestmark = [pytest.mark.federation, pytest.mark.extended]


@pytest.fixture
def centre(tmp_path):
    home = members.make_home(tmp_path / "server")
    files = certificates.create(tmp_path / "keys")
    with contextlib.ExitStack() as ends:
        group = ends.enter_context(Group())
        port = ports.free_port()
        env = supervision.environment(home=tmp_path / "flower")
        superlink.start(group, home=home.superlink, port=port, files=files, env=env)
        home.write_reach(f"{superlink.HOST}:{port}", files.ca)
        group.wait(lambda: superlink.is_healthy(port, files.ca), what="SuperLink", timeout_s=120, say=print)
        centre = Registrar(home)
        yield centre
        centre.close()


def nodes(centre):
    with centre.home.connect() as control:
        return {node.name: node for node in control.nodes()}


def test_flowers_list_of_nodes_follows_the_registry(centre):
    berlin, paris = members.join(centre, "berlin"), members.join(centre, "paris")
    found = nodes(centre)
    assert {name: node.public_key for name, node in found.items()} == {
        "berlin": berlin.keys.public.node,
        "paris": paris.keys.public.node,
    }
    assert centre.site_of_certificate(berlin.certificate).node_id == found["berlin"].node_id
    centre.registry.revoke("berlin", "")
    assert centre.apply()[-1] == "unregistered the node of berlin"
    assert list(nodes(centre)) == ["paris"]
    assert nodes(centre)["paris"] == found["paris"]

    with centre.home.connect() as control:
        control.register_node(members.make_keys().public.node, name="paris")  # of an earlier fl up
        unregister_unknown(centre.registry, control)
    assert list(nodes(centre).values()) == [found["paris"]]

    # Flower remembers unregistered keys, so a revoked or renamed site must generate new ones.
    with centre.home.connect() as control, pytest.raises(InputError, match="public key"):
        control.register_node(berlin.keys.public.node, name="berlin")

    again = members.ask(centre, reinvite(centre.enrolment, "berlin"), members.make_keys())
    assert again.state == "approved"
    assert sorted(nodes(centre)) == ["berlin", "paris"]
    with centre.home.connect() as control:
        assert sync(centre.registry, control) == []
