import pytest
from flwr.proto import fleet_pb2, heartbeat_pb2, node_pb2
from hypothesis import given
from hypothesis import strategies as st

from fl.errors import RefusedError
from fl.flower.wire import fleet
from fl.link.framing import field_header
from server.gateway.superlink import fleet_client


@pytest.mark.parametrize(
    "method",
    ["register-node", "unregister-node", "start-run", "../control/start-run", "push-messages", "pull-object", ""],
)
def test_a_call_that_no_site_may_make_is_unknown(method):
    with pytest.raises(RefusedError, match="no site may call"):
        fleet.parse(method, b"", fleet.METHODS)


@pytest.mark.parametrize("method", sorted(fleet.METHODS))
def test_an_oversized_body_is_not_parsed(method):
    known = fleet.METHODS[method]
    with pytest.raises(RefusedError, match=f"at most {known.longest_bytes} are accepted"):
        fleet.parse(method, b"\0" * (known.longest_bytes + 1), fleet.METHODS)


@pytest.mark.parametrize("method", sorted(fleet.METHODS))
def test_a_body_that_is_no_protobuf_is_refused(method):
    with pytest.raises(RefusedError, match="the body is no"):
        fleet.parse(method, b"\xff\xff", fleet.METHODS)


@given(st.binary(max_size=200), st.sampled_from(sorted(fleet.METHODS)))
def test_any_body_is_parsed_or_refused_and_nothing_else(body, method):
    try:
        request = fleet.parse(method, body, fleet.METHODS)
    except RefusedError:
        return
    fleet.node_of(request)


@given(st.integers(0, 2**40))
def test_a_length_is_written_as_protobuf_writes_it(value):
    # A uint64 field is one tag byte and a varint, which is left out for zero.
    written = node_pb2.Node(node_id=value).SerializeToString()
    assert field_header(4, value) == b"\x22" + (written[1:] or b"\x00")


def test_the_node_of_each_call_is_the_one_that_it_names():
    node = node_pb2.Node(node_id=5)
    assert fleet.node_of(fleet_pb2.PullMessagesRequest(node=node)) == 5
    assert fleet.node_of(fleet_pb2.DeactivateNodeRequest(node_id=6)) == 6
    assert fleet.node_of(heartbeat_pb2.SendNodeHeartbeatRequest(node=node)) == 5
    assert fleet.node_of(fleet_pb2.ActivateNodeRequest(public_key=b"k")) is None


def test_only_flowers_version_headers_pass():
    from fl.link import link_pb2 as link

    headers = fleet_client._headers(
        link.Signature(public_key="k"), {"flwr-package-version": "1.41.0", "cookie": "x", "host": "y"}
    )
    assert headers["flwr-package-version"] == "1.41.0"
    assert not {"cookie", "host"} & set(headers)
