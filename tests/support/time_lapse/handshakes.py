"""TLS handshakes on a moved clock, without fedfleet's code and thus without its own checks of dates."""

OPENSSL = """
import socket, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[2])
with socket.create_connection(("127.0.0.1", int(sys.argv[1])), timeout=60) as connection:
    try:
        context.wrap_socket(connection, server_hostname="127.0.0.1").close()
        print("accepted")
    except ssl.SSLCertVerificationError as err:
        print(err.verify_message)
"""
GRPC = """
import grpc, pathlib, sys
credentials = grpc.ssl_channel_credentials(*(pathlib.Path(path).read_bytes() for path in sys.argv[2:]))
with grpc.secure_channel(sys.argv[1], credentials, [("grpc.enable_http_proxy", 0)]) as channel:
    try:
        channel.unary_unary("/no.such/Method")(b"", timeout=60)
    except grpc.RpcError as err:
        print("accepted" if err.code() is grpc.StatusCode.UNIMPLEMENTED else f"{err.code().name}: {err.details()}")
"""


def with_openssl(clock, port, authorities):
    """Return ``accepted``, or why OpenSSL refuses the server's certificate."""
    return clock.python(OPENSSL, port, authorities)


def with_grpc(clock, address, site_home):
    """Return ``accepted``, or gRPC's error if either end refuses the other's certificate."""
    return clock.python(GRPC, address, site_home.authorities, site_home.transport_key, site_home.chain)
