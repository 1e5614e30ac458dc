"""What a misbehaving site or ServerApp sends, and how a real gateway answers."""

import datetime
import struct
import threading

import grpc
import pytest
from flwr.proto import message_pb2

from fl.flower.wire import messages
from fl.link import link_pb2 as link
from fl.link.envelope import INLINE_FILE_BYTES, INLINE_OBJECT_BYTES
from server.gateway.routing import exchange
from tests.support.gateway.direct import WAIT_S, DirectCentre, delivered, digest_of, id_of, reply_to, settled
from tests.support.waiting import wait_until

pytestmark = pytest.mark.guarantee

FILE, LARGE = b"a file", bytes(INLINE_FILE_BYTES + 1)
INLINE = {digest_of(FILE): FILE}


def refusal_of(site, message, *, is_unneeded=False):
    settlement = site.next()
    assert (settlement.message_id, settlement.outcome) == (id_of(message), link.Settlement.REFUSED)
    assert settlement.is_unneeded == is_unneeded
    return settlement.reason


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"head": {"src_node_id": 2}}, "names node 2 as its source"),
        ({"head": {"dst_node_id": 2}}, "is addressed to node 2"),
        ({"head": {"run_id": 2}}, "is for run 2"),
        ({"head": {"message_type": "query"}}, "type is not 'train'"),
        ({"head": {"message_id": "../x"}}, "ID is not a SHA-256"),
        ({"head": {"group_id": "x" * 2**20}}, "header has"),
        ({"content": bytes(INLINE_OBJECT_BYTES)}, "inline objects exceed"),
        ({"objects": {"0" * 64: b"other"}}, "does not match its ID"),
        ({"files": INLINE}, "a file that it does not name"),
        ({"update": FILE, "files": {"../x": FILE}}, "a file that it does not name"),
        ({"update": FILE, "files": {digest_of(FILE): b"other"}}, "does not match its digest"),
        ({"update": LARGE, "files": {digest_of(LARGE): LARGE}}, "an inline file has"),
        ({"update": FILE}, "was not uploaded"),
        ({"object_file": {"digest": "../x"}, "files": {"../x": FILE}}, "is not a SHA-256"),
        ({"object_file": {"digest": digest_of(FILE), "size_bytes": 1}, "files": INLINE}, "has 6 bytes, not 1"),
    ],
)
def test_an_invalid_reply_is_refused_and_fails_its_message_without_leaving_a_file(app, site, changes, words):
    message = delivered(app, site)
    site.send(reply_to(message, **changes))
    assert words in refusal_of(site, message)
    failure = app.outcome()
    assert (failure.message_id, failure.code) == (id_of(message), messages.REPLY_UNAVAILABLE)
    assert words in failure.reason
    assert not list(app.directory.glob("*"))


def test_the_files_of_a_reply_count_together_against_its_limit(app, site):
    message, update, objects = delivered(app, site), b"u" * 600_000, b"o" * 600_000
    assert site.upload(message, update).is_whole
    assert site.upload(message, objects).is_whole
    site.send(reply_to(message, update=update, object_file={"digest": digest_of(objects), "size_bytes": len(objects)}))
    assert "exceeds the limit of 1 MiB" in refusal_of(site, message)


def test_a_site_cannot_use_the_message_of_another_node(centre, app, site):
    message, attacker = delivered(app, site, model=FILE), centre.link()
    assert attacker.download(message, digest_of(FILE)) == (403, b"")
    assert attacker.upload(message, FILE).status == 403
    attacker.send(reply_to(message, b"forged"))
    assert "was not delivered to site" in refusal_of(attacker, message, is_unneeded=True)
    attacker.open(held=[id_of(message)])
    assert attacker.next() == settled(message, link.Settlement.CANCELLED, is_interrupted=True)
    site.send(reply_to(message))
    assert app.outcome() == reply_to(message)


def test_a_site_cannot_download_a_file_that_its_message_does_not_name(app, site):
    assert site.download(delivered(app, site), app.publish(FILE).digest) == (403, b"")


def test_only_the_first_reply_is_passed_on_and_only_its_known_parts(app, site):
    message = delivered(app, site)
    site.send(reply_to(message, prefetch={"digest": "0" * 64}))
    site.send(reply_to(message))
    site.send(reply_to(message, b"a second reply"))
    assert "already has another reply" in refusal_of(site, message, is_unneeded=True)
    assert site.upload(message, FILE).status == 403
    following = delivered(app, site)
    site.send(reply_to(following))
    assert [app.outcome(), app.outcome()] == [reply_to(message), reply_to(following)]


@pytest.mark.parametrize(
    "head",
    [
        b"\xff",
        message_pb2.Message(metadata={"reply_to_message_id": "x" * 100}).SerializeToString(),
        message_pb2.Message(
            metadata={"reply_to_message_id": "0" * 64}, content={"items": [{"key": "k"}]}
        ).SerializeToString(),
    ],
    ids=["malformed", "no message", "records"],
)
def test_a_reply_that_cannot_be_settled_ends_the_stream(site, head):
    site.send(link.Envelope(head=head))
    assert site.next() == grpc.StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize("fault", ["another key", "forged", "old", "no open", "too many held", "invalid held"])
def test_an_invalid_opening_is_refused_and_leaves_the_open_stream_alone(centre, app, site, fault):
    forged = site.site.signature()
    forged.signature = centre.add_site().signature().signature
    options = {
        "another key": {"signature": centre.add_site().signature()},
        "forged": {"signature": forged},
        "old": {"signature": site.site.signature(datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=1))},
        "no open": {"first": link.SiteFrame(inline_bytes=1)},
        "too many held": {"held": ["0" * 64] * (exchange.MAX_HELD + 1)},
        "invalid held": {"held": ["x"]},
    }[fault]
    with pytest.raises(grpc.RpcError) as raised:
        centre.link(site.site, **options)
    expected = grpc.StatusCode.UNAUTHENTICATED if "signature" in options else grpc.StatusCode.INVALID_ARGUMENT
    assert raised.value.code() == expected
    delivered(app, site)


def test_a_site_that_does_not_read_its_stream_loses_it_and_does_not_block_the_shutdown(tmp_path, monkeypatch):
    monkeypatch.setattr(exchange, "MAX_UNSENT_SETTLEMENTS", 10)
    with DirectCentre(tmp_path) as centre:
        site, app, ended = centre.link(opens=False), centre.serverapp(), threading.Event()
        centre.callback(ended.set)
        mailbox = centre.gateway.gateway.nodes.by_id(site.node_id).mailbox
        large = [app.submit(site, objects={"0" * 64: bytes(8 << 20)}) for _ in range(8)]

        def frames():
            yield link.SiteFrame(open=link.OpenExchange(signature=site.site.signature()))
            wait_until(lambda: mailbox.stream)
            for number in range(1000):
                if number < len(large):  # each reply releases a message, until the flow-control window is full
                    yield link.SiteFrame(reply=reply_to(large[number]))
                    ended.wait(0.05)
                yield link.SiteFrame(reply=reply_to(large[0], head={"reply_to_message_id": f"{number:064x}"}))
            ended.wait(WAIT_S)

        stream = site.stub.Exchange(frames())
        wait_until(lambda: centre.gateway.gateway.counters.refused and mailbox.stream is None)
        assert not mailbox.settlements
        delivered(app, centre.link())
        centre.gateway.stop()
        stream.cancel()


def test_frames_count_against_the_rate_limit_of_their_site(tmp_path):
    with DirectCentre(tmp_path, calls_per_s=0.001, calls_burst=3) as centre:
        site, app = centre.link(), centre.serverapp()
        site.send(reply_to(delivered(app, site)))
        app.outcome()
        site.send(reply_to(delivered(app, site)))
        wait_until(lambda: centre.gateway.gateway.counters.total.calls == 4)
        other = centre.link()
        message = delivered(app, other)
        other.send(reply_to(message))
        assert app.outcome() == reply_to(message)


@pytest.mark.parametrize("fault", ["malformed", "too large", "another run", "path"])
def test_an_invalid_frame_ends_the_connection_of_its_serverapp(app, site, fault):
    if fault == "malformed":
        app.socket.sendall(struct.pack(">I", 1) + b"\xff")
    elif fault == "too large":
        app.socket.sendall(b"\xff" * 4)
    elif fault == "another run":
        app.run_id += 1
        app.submit(site)
    else:
        app.submit(site, object_file={"digest": "../../gateway/server.key"})
    while frame := app.frame():
        assert frame == link.GatewayFrame(nodes_changed=True)
