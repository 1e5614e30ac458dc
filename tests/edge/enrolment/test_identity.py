"""Enrolment against the real gateway over TLS: what a site receives, stores and rejects."""

import contextlib
import dataclasses
import socket
import stat
import threading
import time
import tomllib

import grpc
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from edge import upgrade
from edge.enrolment import identity
from edge.home import Home
from edge.reports import policy_report
from edge.site import join_first, prepare
from fl import cli
from fl.errors import BusyError, ConfigError, RefusedError, UnreachableError
from fl.link import link_pb2, link_pb2_grpc
from fl.link.identity import GATEWAY_NAME
from fl.policy.loader import Policy, sign
from fl.protocol.handshake import REVISION
from fl.secagg.errors import RosterSignatureError
from fl.secagg.roster import read_roster
from fl.system.files import Lock
from fl.system.network import ports
from server.registry import enrolment
from server.registry.join_tokens import invite, reinvite
from server.registry.roster import Rosters
from tests.support import members
from tests.support.policies import OPEN, STRICT


@pytest.fixture
def centre(tmp_path):
    centre = members.make_centre(tmp_path / "server")
    centre.refresh()
    return centre


@pytest.fixture
def gateway(centre):
    with members.running_gateway(centre) as port:
        yield port


@pytest.fixture
def home(tmp_path):
    return Home(tmp_path / "site")


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(identity, "PAUSE_S", 0.05)
    for name in ("NO_PROXY", "no_proxy"):  # an earlier test's SuperLink client may have set these
        monkeypatch.delenv(name, raising=False)


def join(centre, port, home, site="berlin", *, token=None, **options):
    output = []
    token = members.at(token or invite(centre.enrolment, site), port)
    identity.join(token, home, say=output.append, **options)
    return output


def hello(home, port, key=None):
    """Make a link's handshake call with the site's credentials."""
    pem = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    key = key.private_bytes(*pem) if key else home.transport_key.read_bytes()
    credentials = grpc.ssl_channel_credentials(home.authorities.read_bytes(), key, home.chain.read_bytes())
    options = [("grpc.ssl_target_name_override", GATEWAY_NAME), ("grpc.use_local_subchannel_pool", 1)]
    with grpc.secure_channel(f"127.0.0.1:{port}", credentials, options) as channel:
        request = link_pb2.HelloRequest(clock_s=time.time(), protocol=3, revision=REVISION)
        return link_pb2_grpc.LinkStub(channel).Hello(request, timeout=60)


def private_keys(directory):
    return {
        path.relative_to(directory).as_posix(): stat.S_IMODE(path.stat().st_mode)
        for path in directory.rglob("*")
        if path.is_file() and b"PRIVATE KEY" in path.read_bytes()
    }


def test_a_site_that_joined_can_call_the_gateway(centre, gateway, home):
    output = join(centre, gateway, home)
    assert "berlin has joined" in output[-1]
    assert hello(home, gateway).site == "berlin"
    site = home.site()
    assert (site.id, site.gateways) == ("berlin", (f"127.0.0.1:{gateway}",))
    authority = bytes.fromhex((home.secagg / "authority.pub").read_text())
    roster = read_roster((home.secagg / "roster.json").read_bytes(), authority=authority)
    assert roster.key_of("berlin").hex() == (home.path / "identity.pub").read_text().strip()
    assert centre.superlink.known[centre.registry.node_of("berlin")] == (home.path / "node.pub").read_bytes()


def test_private_keys_stay_where_only_the_owner_reads_them(centre, gateway, home):
    join(centre, gateway, home)
    expected = {"keys/transport.key", "keys/node.key", "secagg/identity.key"}
    assert private_keys(home.path) == dict.fromkeys(expected, 0o600)
    at_site = {(home.path / name).read_bytes() for name in expected}
    at_centre = {path.read_bytes() for path in centre.home.path.rglob("*") if path.is_file()}
    assert not any(secret in content for secret in at_site for content in at_centre)


def test_the_node_key_is_in_flowers_format(centre, gateway, home):
    join(centre, gateway, home)
    key = serialization.load_ssh_private_key(home.node_key.read_bytes(), None)
    assert isinstance(key.curve, ec.SECP384R1)


def test_a_stolen_certificate_without_its_key_does_not_get_in(centre, gateway, home):
    join(centre, gateway, home)
    with pytest.raises(grpc.RpcError) as caught:
        hello(home, gateway, key=ec.generate_private_key(ec.SECP256R1()))
    assert caught.value.code() == grpc.StatusCode.UNAVAILABLE  # no handshake, so no connection


def test_a_revoked_site_gets_the_reason_on_its_next_call(centre, gateway, home):
    join(centre, gateway, home)
    hello(home, gateway)
    centre.registry.revoke("berlin", "key lost")
    with pytest.raises(grpc.RpcError) as caught:
        hello(home, gateway)
    assert caught.value.code() == grpc.StatusCode.PERMISSION_DENIED
    assert "berlin was revoked" in caught.value.details()
    assert "key lost; ask the operator for a token: fl server site rejoin berlin" in caught.value.details()


def test_a_used_token_is_refused_and_yields_no_credentials(centre, gateway, home, tmp_path):
    token = invite(centre.enrolment, "berlin")
    join(centre, gateway, home, token=token)
    thief = Home(tmp_path / "thief")
    with pytest.raises(RefusedError, match="was used at"):
        join(centre, gateway, thief, token=token)
    assert not thief.site_file.exists()
    assert not thief.chain.exists()


def test_the_certificate_of_a_token_is_good_for_nothing_else(centre, gateway, home):
    token = invite(centre.enrolment, "berlin")
    key = token.private_key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    credentials = grpc.ssl_channel_credentials(token.roots, key, token.certificate_pem)
    options = [("grpc.ssl_target_name_override", GATEWAY_NAME)]
    with (
        grpc.secure_channel(f"127.0.0.1:{gateway}", credentials, options) as channel,
        pytest.raises(grpc.RpcError) as caught,
    ):
        link_pb2_grpc.LinkStub(channel).Hello(link_pb2.HelloRequest(protocol=1), timeout=60)
    assert caught.value.code() == grpc.StatusCode.PERMISSION_DENIED


def test_without_a_certificate_there_is_no_connection(centre, gateway):
    token = invite(centre.enrolment, "berlin")
    options = [("grpc.ssl_target_name_override", GATEWAY_NAME)]
    with (
        grpc.secure_channel(f"127.0.0.1:{gateway}", grpc.ssl_channel_credentials(token.roots), options) as channel,
        pytest.raises(grpc.RpcError) as caught,
    ):
        link_pb2_grpc.EnrolmentStub(channel).Join(link_pb2.JoinRequest(), timeout=60)
    assert caught.value.code() == grpc.StatusCode.UNAVAILABLE


def test_a_gateway_of_another_ca_is_not_trusted(centre, gateway, home, tmp_path):
    other = members.make_centre(tmp_path / "other", approval="operator")
    with pytest.raises(UnreachableError, match="its certificate is not signed by the token's CA") as caught:
        join(other, gateway, home)
    assert "run the same command to resume" in caught.value.hint


def test_an_expired_token_is_refused_by_the_centre(centre, gateway, home):
    token = invite(dataclasses.replace(centre.enrolment, token_hours=-1.0), "berlin")
    with pytest.raises(RefusedError, match="this join token expired at"):
        join(centre, gateway, home, token=token)


def test_a_long_expired_token_is_detected_by_the_site(centre, gateway, home):
    token = invite(dataclasses.replace(centre.enrolment, token_hours=-24.0 * 14.5), "berlin")
    with pytest.raises(ConfigError, match="the join token for berlin expired at"):
        join(centre, gateway, home, token=token)


def test_an_interrupted_join_resumes_with_the_same_keys(centre, gateway, home, monkeypatch):
    token = invite(centre.enrolment, "berlin")

    def crash(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(identity, "install", crash)  # the centre has approved, the answer is lost
        with pytest.raises(KeyboardInterrupt):
            join(centre, gateway, home, token=token)
    join(centre, gateway, home, token=token)
    assert hello(home, gateway).site == "berlin"
    assert centre.superlink.registrations == 1


def test_a_site_waits_for_its_operator(tmp_path, home):
    centre = members.make_centre(tmp_path / "asking", approval="operator")
    centre.refresh()
    token = invite(centre.enrolment, "berlin")
    with members.running_gateway(centre) as port:
        assert not identity.join(members.at(token, port), home, say=[].append, wait=False)
        output = []
        done = threading.Thread(
            target=identity.join, args=(members.at(token, port), home), kwargs={"say": output.append}
        )
        done.start()
        while not output:
            time.sleep(0.02)
        (waits,) = enrolment.waiting(centre.enrolment)
        assert waits.fingerprint in output[0]
        enrolment.approve(centre.enrolment, "berlin", fingerprint=waits.fingerprint, by="ada")
        done.join(60)
        assert "has joined" in output[-1]
        assert len(output) == len(set(output))  # each message is logged once
        assert hello(home, port).site == "berlin"


def test_the_keys_stay_when_a_site_joins_again_and_its_transport_key_is_new(centre, gateway, home):
    join(centre, gateway, home)
    before = {name: (home.path / name).read_bytes() for name in private_keys(home.path)}
    join(centre, gateway, home, token=reinvite(centre.enrolment, "berlin"))
    after = {name: (home.path / name).read_bytes() for name in private_keys(home.path)}
    assert {name for name in before if before[name] != after[name]} == {"keys/transport.key"}
    assert hello(home, gateway).site == "berlin"


def test_a_revoked_site_replaces_all_keys(centre, gateway, home):
    join(centre, gateway, home)
    before = {name: (home.path / name).read_bytes() for name in private_keys(home.path)}
    centre.registry.revoke("berlin", "")
    join(centre, gateway, home, token=reinvite(centre.enrolment, "berlin"))
    after = {name: (home.path / name).read_bytes() for name in private_keys(home.path)}
    assert all(before[name] != after[name] for name in before)
    assert hello(home, gateway).site == "berlin"


def test_a_renamed_site_takes_its_new_id(centre, gateway, home):
    join(centre, gateway, home)
    home.site_file.write_text(home.site_file.read_text() + 'data_dir = "/data"\n')
    centre.registry.rename("berlin", "potsdam")
    join(centre, gateway, home, token=reinvite(centre.enrolment, "potsdam"))
    assert hello(home, gateway).site == "potsdam"
    assert tomllib.loads(home.site_file.read_text())["data_dir"] == "/data"  # what the owner wrote stays


def test_the_state_directory_of_another_site_is_left_alone(centre, gateway, home):
    join(centre, gateway, home)
    with pytest.raises(ConfigError, match="is the state directory of the site berlin, the token is for paris"):
        join(centre, gateway, home, "paris")


def test_a_roster_signing_key_other_than_the_pinned_one_is_refused(centre, gateway, home):
    join(centre, gateway, home)
    token = dataclasses.replace(reinvite(centre.enrolment, "berlin"), roster_authority=bytes(32))
    with pytest.raises(ConfigError, match="this site has pinned"):
        join(centre, gateway, home, token=token)


def test_two_joins_with_one_home_do_not_mix(centre, gateway, home):
    home.path.mkdir()
    with Lock(home.path / "joining.lock"), pytest.raises(BusyError):
        join(centre, gateway, home)


def test_an_unreachable_gateway_is_logged_and_the_next_address_is_tried(centre, gateway, home):
    token = invite(centre.enrolment, "berlin")
    nobody = f"127.0.0.1:{ports.free_port()}"
    output = []
    identity.join(dataclasses.replace(token, gateways=(nobody, f"127.0.0.1:{gateway}")), home, say=output.append)
    assert any(f"no gateway answers at {nobody}" in line for line in output)
    assert "has joined" in output[-1]


def test_join_fails_if_no_gateway_is_reachable(centre, home):
    token = dataclasses.replace(invite(centre.enrolment, "berlin"), gateways=(f"127.0.0.1:{ports.free_port()}",))
    with pytest.raises(UnreachableError, match="connection refused"):
        identity.join(token, home, say=[].append)
    assert not home.site_file.exists()


def test_a_proxy_is_used_and_saved(centre, gateway, home):
    """Uses an RFC 9110 CONNECT proxy that records its target."""
    asked = []
    with socket.create_server(("127.0.0.1", 0)) as server:

        def pump(source, sink):
            with contextlib.suppress(OSError):
                while data := source.recv(65536):
                    sink.sendall(data)
                sink.shutdown(socket.SHUT_WR)

        def serve():
            client, _ = server.accept()
            head = b""
            while b"\r\n\r\n" not in head:
                head += client.recv(65536)
            asked.append(head.split(b"\r\n")[0].decode())
            with socket.create_connection(("127.0.0.1", gateway)) as upstream, client:
                client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
                back = threading.Thread(target=pump, args=(upstream, client))
                back.start()
                pump(client, upstream)
                back.join()

        thread = threading.Thread(target=serve)
        thread.start()
        proxy = f"http://127.0.0.1:{server.getsockname()[1]}"
        join(centre, gateway, home, proxy=proxy)
        thread.join(60)
    assert asked == [f"CONNECT 127.0.0.1:{gateway} HTTP/1.1"]
    assert home.site().proxy == proxy


# ---- a dishonest centre ----


@pytest.fixture
def honest(centre, tmp_path):
    """A token, keys, and what an honest centre answers."""
    joined = members.join(centre, "berlin")
    return joined.token, joined.keys, joined.reply


def lie(honest, **changes):
    token, keys, reply = honest
    changed = link_pb2.JoinReply.FromString(reply.SerializeToString())
    for name, value in changes.items():
        if name in ("transport_chain", "authorities"):
            setattr(changed.certificates, name, value)
        else:
            setattr(changed, name, value)
    identity.check_reply(changed, token, keys.public)


def test_an_honest_reply_is_accepted(honest):
    lie(honest)


def test_a_bundle_with_a_secret_of_another_party_is_refused(centre, honest):
    secret = (centre.home.ca / "0001.key").read_bytes()
    for part in ("transport_chain", "authorities", "roster"):
        with pytest.raises(RefusedError, match="holds a secret"):
            lie(honest, **{part: getattr(honest[2].certificates, part, b"") + secret})


def test_another_sites_certificate_is_refused(centre, honest):
    other = members.join(centre, "paris")
    with pytest.raises(RefusedError, match="the certificate is for 'paris'"):
        lie(honest, transport_chain=other.reply.certificates.transport_chain)
    with pytest.raises(RefusedError, match="answered for 'paris'"):
        lie(honest, site="paris")


def test_a_roster_signed_with_another_key_is_refused(honest, tmp_path):
    other = Rosters(tmp_path / "other")
    other.create(None)
    other.update(lambda: {"berlin": honest[1].public.identity})
    with pytest.raises(RosterSignatureError):
        lie(honest, roster=other.signed())
    with pytest.raises(RefusedError, match="a different roster signing key"):
        lie(honest, roster_authority=other.authority)


# ---- the command ----


def join_command(centre, port, home, capsys, *options, again=False, status=0):
    token = members.at((reinvite if again else invite)(centre.enrolment, "berlin"), port)
    assert cli.run(["site", "join", token.encode(), "--home", str(home.path), *options]) == status
    return " ".join(capsys.readouterr().err.split())


def test_a_new_site_gets_the_strict_policy_and_a_rejoin_never_changes_it(centre, gateway, home, capsys):
    output = join_command(centre, gateway, home, capsys, "--policy", "strict")
    assert home.policy.read_text() == STRICT
    for words in ("built-in tasks allowed custom code only if approved", "10 rows", "fl site dataset add"):
        assert words in output
    assert "warning" not in output
    home.policy.write_text("[limits]\nmib_per_day = 1\n")
    output = join_command(centre, gateway, home, capsys, "--policy", "strict", again=True)
    assert home.policy.read_text() == "[limits]\nmib_per_day = 1\n"
    assert "--policy is ignored" in output


def test_a_plain_join_leaves_the_strict_policy_and_no_notice_of_an_upgrade(centre, gateway, home, capsys):
    assert "warning" not in join_command(centre, gateway, home, capsys)
    assert home.policy.read_text() == STRICT
    home.policy.write_text("[limits]\nmib_per_day = 1\n")
    upgrade.run(home, pytest.fail)
    assert policy_report.warnings(home) == []


def test_a_site_that_joins_with_the_open_policy_is_warned(centre, gateway, home, capsys):
    output = join_command(centre, gateway, home, capsys, "--policy", "open")
    assert "warning: this site runs any uploaded code" in output
    assert home.policy.read_text() == OPEN


@pytest.mark.parametrize("options", [(), ("--policy", "strict")])
@pytest.mark.parametrize("is_enrolled", [True, False])
def test_joining_again_does_not_replace_a_lost_policy(centre, gateway, home, capsys, options, is_enrolled):
    join_command(centre, gateway, home, capsys)
    home.policy.unlink()
    if not is_enrolled:
        home.chain.unlink()
    assert "all work is refused" in join_command(centre, gateway, home, capsys, *options, again=True)
    prepare(home)
    assert not home.policy.exists()


def test_a_site_that_requires_signatures_installs_only_a_signed_policy(centre, gateway, home, tmp_path):
    token, file, key = invite(centre.enrolment, "berlin"), tmp_path / "ours.toml", Ed25519PrivateKey.generate()
    home.keys.mkdir(parents=True)
    (home.keys / "policy.pub").write_text(key.public_key().public_bytes_raw().hex())
    file.write_text(STRICT)
    for unsigned in ("strict", str(file)):
        with pytest.raises((ConfigError, RefusedError), match="requires a signed policy"):
            join(centre, gateway, home, token=token, policy=unsigned)
    sign(file, key)
    join(centre, gateway, home, token=token, policy=str(file))
    assert Policy.from_file(home.policy) == Policy()


@pytest.mark.parametrize("text", [None, "[limit]", STRICT[:900]], ids=["missing", "invalid", "truncated"])
def test_a_bad_policy_file_does_not_use_up_the_token(centre, gateway, home, tmp_path, text):
    token, file = invite(centre.enrolment, "berlin"), tmp_path / "ours.toml"
    if text:
        file.write_text(text)
    with pytest.raises(ConfigError):
        join(centre, gateway, home, token=token, policy=str(file))
    assert list(home.path.iterdir()) == []
    file.write_text("version = 2  # ours\n")
    join_first(home, members.at(token, gateway).encode(), say=print, policy=str(file))
    prepare(home)
    assert home.policy.read_text() == "version = 2  # ours\n"


def test_the_command_takes_a_token_from_a_file_and_from_stdin(centre, gateway, tmp_path, monkeypatch, capsys):
    file = tmp_path / "token"
    file.write_text(members.at(invite(centre.enrolment, "berlin"), gateway).encode() + "\n")
    assert cli.run(["site", "join", f"@{file}", "--home", str(tmp_path / "one")]) == 0
    assert "joining as berlin" in capsys.readouterr().err
    line = members.at(invite(centre.enrolment, "paris"), gateway).encode()
    with (tmp_path / "stdin").open("w+") as stdin:
        stdin.write(line)
        stdin.seek(0)
        monkeypatch.setattr("sys.stdin", stdin)
        assert cli.run(["site", "join", "-", "--home", str(tmp_path / "two")]) == 0
    assert Home(tmp_path / "two").site().id == "paris"


@pytest.mark.parametrize(
    ("argument", "words"),
    [("@/nowhere", "cannot read /nowhere"), ("hello", "not a join token"), ("fl1.AAAA", "damaged")],
)
def test_the_command_refuses_an_invalid_token(argument, words, tmp_path, capsys):
    assert cli.run(["site", "join", argument, "--home", str(tmp_path / "site")]) == 2
    assert words in capsys.readouterr().err
    assert not (tmp_path / "site").exists()


def test_an_unreachable_gateway_exits_with_status_4(centre, tmp_path, capsys):
    token = dataclasses.replace(invite(centre.enrolment, "berlin"), gateways=(f"127.0.0.1:{ports.free_port()}",))
    assert cli.run(["site", "join", token.encode(), "--home", str(tmp_path / "site")]) == 4
    output = capsys.readouterr().err
    assert "connection refused" in output
    assert token.key.hex() not in output
