import base64
import types

import pytest

from fl.errors import RefusedError
from fl.link import link_pb2 as link
from server.gateway import nodes as module
from server.gateway.nodes import Nodes, NotReadyError
from tests.support.gateway.queued import queue_message


def admitted(site="site-1", node_id=2**64 - 5, key=b"KEY 1", state="active"):
    return types.SimpleNamespace(site=site, node_id=node_id, node_public_key=key, state=state, renew_after_s=1.0)


@pytest.fixture
def nodes(monkeypatch):
    monkeypatch.setattr(module, "RECOVERY_S", 0.0)
    return Nodes()


@pytest.fixture
def node(nodes):
    return nodes.of(admitted(), b"certificate")


def test_a_signature_of_another_key_is_refused(node):
    node.sign(link.Signature(public_key=base64.b64encode(b"KEY 1\n").decode()))
    with pytest.raises(RefusedError, match="does not belong to site site-1"):
        node.sign(link.Signature(public_key=base64.b64encode(b"KEY 2").decode()))
    with pytest.raises(RefusedError, match="contains no valid public key"):
        node.sign(link.Signature(public_key="%%"))


def test_a_node_cannot_access_a_run_in_which_it_has_no_message(node):
    queue_message(node, "m1", 8)
    with pytest.raises(RefusedError, match="has no message of run 7"):
        node.check_run(7)
    node.check_run(8)


def test_after_a_restart_a_node_retries_until_its_run_can_have_reconnected():
    with pytest.raises(NotReadyError):
        Nodes().of(admitted(), b"certificate").check_run(7)


def test_a_site_with_a_new_node_starts_with_nothing(nodes, node):
    queue_message(node, "m1", 7)
    new = nodes.of(admitted(node_id=12, key=b"KEY 3"), b"certificate")
    assert new is not node
    assert not new.has_message(7)
    assert len(nodes) == 1
