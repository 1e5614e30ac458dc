"""TLS clients with a site's certificate."""

import contextlib
import ssl

import grpc

from fl.link import link_pb2_grpc
from fl.link.identity import GATEWAY_NAME
from server.flower.certificates import private_pem


def context(version, site):
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.minimum_version = made.maximum_version = version
    made.load_verify_locations(site.authorities_file)
    made.load_cert_chain(site.chain_file, site.key_file)
    made.set_alpn_protocols(["h2"])
    return made


@contextlib.contextmanager
def stub_of(joined, port):
    certificates = joined.reply.certificates
    credentials = grpc.ssl_channel_credentials(
        certificates.authorities, private_pem(joined.keys.transport), certificates.transport_chain
    )
    options = [("grpc.ssl_target_name_override", GATEWAY_NAME), ("grpc.use_local_subchannel_pool", 1)]
    with grpc.secure_channel(f"127.0.0.1:{port}", credentials, options) as channel:
        yield link_pb2_grpc.LinkStub(channel)
