"""Notification receivers, by default on loopback: webhook servers and an SMTP server."""

import contextlib
import datetime
import http.server
import socket
import ssl
import threading
from email import message_from_bytes, policy

from cryptography.hazmat.primitives.asymmetric import ec

from fl.link.certificates import authority, issue, pem, private_pem, server_names
from fl.system.network import ports

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"  # from the specification of Standard Webhooks
PASSWORD = "tr0ub4dor&3"
TAKEN = b"HTTP/1.1 204 No Content\r\n\r\n"


def secret_file(folder, text, mode=0o600):
    """A file with a secret."""
    path = folder / f"secret-{len(list(folder.glob('secret-*')))}"
    path.write_text(text + "\n")
    path.chmod(mode)
    return path


class Certificate:
    """A server certificate for some names, and the file of the CA that signed it."""

    def __init__(self, folder, *names):
        keys = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
        now = datetime.datetime.now(datetime.UTC)
        life = {"since": now - datetime.timedelta(minutes=5), "until": now + datetime.timedelta(days=1)}
        ca = authority(keys[0], "test", **life)
        server = issue(keys[1].public_key(), server_names(names), ca, keys[0], is_server=True, **life)
        self.ca_file = folder / "authorities.pem"
        self.ca_file.write_bytes(pem(ca))
        (folder / "server.pem").write_bytes(private_pem(keys[1]) + pem(server))
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(folder / "server.pem")


class Webhook:
    """Answers each request with the next of ``answers``; the last one repeats."""

    def __init__(self, *answers, certificate=None, host="127.0.0.1", answer_to_get=None):
        self.heard, self.answers = [], list(answers) or [TAKEN]
        outer = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers["content-length"]))
                outer.heard.append((dict(self.headers), body))
                answer = outer.answers.pop(0) if len(outer.answers) > 1 else outer.answers[0]
                with contextlib.suppress(OSError):
                    self.wfile.write(answer)
                self.close_connection = True

            def log_message(self, *_):
                pass

        if answer_to_get:
            Handler.do_GET = lambda handler: handler.wfile.write(answer_to_get)
        self._server = http.server.ThreadingHTTPServer((host, 0), Handler)
        self._server.daemon_threads = True
        self.url = f"http://{host}:{self._server.server_port}/fedfleet"
        if certificate:
            self._server.socket = certificate.context.wrap_socket(self._server.socket, server_side=True)
            self._server.handle_error = lambda *_: None  # clients that distrust the certificate disconnect
            self.url = f"https://{host}:{self._server.server_port}/fedfleet"

    def __enter__(self):
        self._thread = threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.02})
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


@contextlib.contextmanager
def mail_server(certificate=None, *, is_tls=False, takes=lambda address: "250 OK", host="127.0.0.1"):
    """Yield the address and inbox of an SMTP server; with TLS it requires ``fedfleet`` and ``PASSWORD``."""
    from aiosmtpd.controller import Controller
    from aiosmtpd.smtp import AuthResult

    class Handler:
        async def handle_RCPT(self, server, session, envelope, address, options):
            reply = takes(address)
            if reply.startswith("250"):
                envelope.rcpt_tos.append(address)
            return reply

        async def handle_DATA(self, server, session, envelope):
            mails.append((envelope.rcpt_tos, message_from_bytes(envelope.content, policy=policy.default)))
            return "250 taken"

    def authenticate(server, session, envelope, mechanism, data):
        is_known = (data.login, data.password) == (b"fedfleet", PASSWORD.encode())
        return AuthResult(success=is_known, handled=False)  # aiosmtpd sends the reply

    mails, port = [], ports.free_port()
    options = {"ssl_context": certificate.context} if is_tls else {}
    if certificate:
        options |= {"authenticator": authenticate, "auth_required": True, "auth_require_tls": not is_tls}
        options |= {} if is_tls else {"tls_context": certificate.context, "require_starttls": True}
    controller = Controller(Handler(), hostname=host, port=port, server_hostname="mail", **options)
    controller.start()
    try:
        yield f"{host}:{port}", mails
    finally:
        controller.stop()


@contextlib.contextmanager
def speaking(talk):
    """Yield the address of a TCP server that passes each connection to ``talk``."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        threads = []

        def serve():
            with contextlib.suppress(OSError):
                while True:
                    connection = listening.accept()[0]
                    threads.append(threading.Thread(target=_talk, args=(talk, connection)))
                    threads[-1].start()

        server = threading.Thread(target=serve)
        server.start()
        try:
            yield f"127.0.0.1:{listening.getsockname()[1]}"
        finally:
            listening.shutdown(socket.SHUT_RDWR)
            server.join()
            for thread in threads:
                thread.join()


def _talk(talk, connection):
    with connection, contextlib.suppress(OSError):
        talk(connection)


def hang(connection):
    """Send nothing until the peer disconnects."""
    while connection.recv(4096):
        pass


def drip(connection):
    """Send an endless reply byte by byte, so that no single read times out."""
    connection.settimeout(0.05)
    while True:
        connection.sendall(b"2")
        with contextlib.suppress(TimeoutError):
            if not connection.recv(4096):
                return
