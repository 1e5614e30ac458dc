"""A real forward proxy (Squid) and a real load balancer that routes by SNI (HAProxy), as context managers.

Both bind to one given address, optionally inside a network namespace. Neither uses DNS: Squid resolves names from its
own hosts file and denies every other destination, and HAProxy's backends are addresses.

Example:
    with (
        HAProxy({"fl.example.org": "127.0.0.1:8443"}) as balancer,
        Squid({"fl.example.org": balancer.host}, login="site:secret") as proxy,
    ):
        ...  # dial fl.example.org:{balancer.port} through proxy.url
"""

import contextlib
import dataclasses
import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest

from fl.system.network import ports
from tests.support.waiting import wait_until

SEARCH_PATH = f"{os.environ.get('PATH', '')}:/usr/sbin"
SQUID_HELPERS = Path("/usr/lib/squid")
INSPECTION_CA = "Example Hospital TLS Inspection CA"
"""Common name of the CA with which an inspecting Squid signs its certificates."""


def missing_squid():
    """Return why Squid cannot run here, or an empty string."""
    is_there = shutil.which("squid", path=SEARCH_PATH) and (SQUID_HELPERS / "security_file_certgen").exists()
    return "" if is_there and shutil.which("openssl") else "needs Debian's squid-openssl and openssl"


def missing_haproxy():
    """Return why HAProxy cannot run here, or an empty string."""
    return "" if shutil.which("haproxy", path=SEARCH_PATH) else "needs haproxy"


needs_squid = pytest.mark.skipif(bool(missing_squid()), reason=missing_squid() or "-")
needs_haproxy = pytest.mark.skipif(bool(missing_haproxy()), reason=missing_haproxy() or "-")


class _Server:
    """A foreground process with its own temporary directory. ``stop`` and ``start`` keep the address."""

    def __init__(self, host, port, namespace):
        self.host, self.port = host, port or ports.free_port()
        self._prefix = ("ip", "netns", "exec", namespace) if namespace else ()
        self._process = None

    @property
    def address(self):
        """``host:port``."""
        return f"{self.host}:{self.port}"

    def __enter__(self):
        # Not under pytest's directory, which Squid's unprivileged user cannot enter.
        self.directory = Path(tempfile.mkdtemp(prefix=f"fl-{type(self).__name__.lower()}-"))
        try:
            self._argv = self._configure()
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)

    def start(self):
        """Start the process and wait until it listens."""
        output = self.directory / "output"
        with output.open("ab") as log:
            self._process = subprocess.Popen(
                [*self._prefix, *self._argv], stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        wait_until(lambda: self._process.poll() is not None or self._is_listening(), 60, "it does not listen")
        assert self._process.poll() is None, output.read_text()

    def stop(self):
        """Kill the process and its helpers, which resets all connections."""
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._process = None

    def freeze(self):
        """Suspend the process. The kernel still acknowledges TCP segments, but nothing is forwarded."""
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self):
        """Resume a suspended process."""
        self._process.send_signal(signal.SIGCONT)

    def _is_listening(self):
        """Read the socket table of the process's namespace, so that no probe appears in the access log."""
        with contextlib.suppress(OSError):
            proc = Path(f"/proc/{self._process.pid}")
            sockets = {str(fd.readlink()) for fd in (proc / "fd").iterdir()}
            rows = [row.split() for row in (proc / "net/tcp").read_text().splitlines()[1:]]
            return any(
                row[1].endswith(f":{self.port:04X}") and row[3] == "0A" and f"socket:[{row[9]}]" in sockets
                for row in rows
            )
        return False

    def _configure(self):
        """Write the configuration, and return the command line."""
        raise NotImplementedError


@dataclasses.dataclass(frozen=True)
class LoggedRequest:
    """A line of Squid's access log. A tunnel is logged when it closes."""

    status: int
    method: str
    target: str
    user: str


class Squid(_Server):
    """An HTTP CONNECT proxy. It answers 407 to a wrong login and 403 to a destination that is not listed.

    Args:
        hosts: Maps each allowed host name to its IP address. To allow an address, map it to itself.
        login: The ``user:password`` for Basic authentication; empty requires none.
        inspect: Whether to intercept TLS with certificates that are issued by ``INSPECTION_CA``.
        exempt: SNI names that are not inspected.
        host: The IPv4 address to listen on.
        port: The port to listen on; defaults to a free one.
        namespace: The network namespace to run in.
    """

    def __init__(self, hosts, *, login="", inspect=False, exempt=(), host="127.0.0.1", port=0, namespace=""):
        super().__init__(host, port, namespace)
        self._hosts, self._login, self._inspect, self._exempt = dict(hosts), login, inspect, tuple(exempt)
        self._service = f"fl{secrets.token_hex(6)}"

    @property
    def url(self):
        """``http://host:port``."""
        return f"http://{self.address}"

    def requests(self):
        """Return the access log."""
        path = self.directory / "access.log"
        rows = [line.split(" ", 3) for line in path.read_text().splitlines()] if path.exists() else []
        return [LoggedRequest(int(row[0]), *row[1:]) for row in rows if len(row) == 4]

    def stop(self):
        super().stop()
        for segment in Path("/dev/shm").glob(f"{self._service}-*"):
            segment.unlink(missing_ok=True)

    def _configure(self):
        here = self.directory
        names = {name: address for name, address in self._hosts.items() if name != address}
        (here / "hosts").write_text("".join(f"{address} {name}\n" for name, address in names.items()))
        lines = [
            "visible_hostname proxy.test",
            "pid_filename none",
            "pinger_enable off",
            "netdb_filename none",
            "cache deny all",
            "cache_mem 0",
            "max_filedescriptors 1024",
            f"cache_log {here}/cache.log",
            f"coredump_dir {here}",
            f"hosts_file {here}/hosts",
            # Never queried, because unlisted names are denied first. Without it, Squid would read resolv.conf.
            f"dns_nameservers {self.host}",
            f"udp_incoming_address {self.host}",
            "logformat short %>Hs %rm %ru %un",
            f"access_log stdio:{here}/access.log short",
            f"acl listed dstdomain -n {' '.join(self._hosts) or 'none.invalid'}",
            *self._authentication(),
            "http_access allow listed",
            "http_access deny all",
            *(self._inspection() if self._inspect else [f"http_port {self.address}"]),
        ]
        if os.geteuid() == 0:  # Squid refuses to run as root
            user = pwd.getpwnam("nobody")
            lines.append("cache_effective_user nobody")
            for path in (here, *here.rglob("*")):
                os.chown(path, user.pw_uid, user.pw_gid)
        (here / "squid.conf").write_text("\n".join(lines) + "\n")
        return [shutil.which("squid", path=SEARCH_PATH), "-N", "-d1", "-n", self._service, "-f", f"{here}/squid.conf"]

    def _authentication(self):
        if not self._login:
            return []
        user, _, password = self._login.partition(":")
        digest = _run("openssl", "passwd", "-apr1", "-stdin", stdin=password + "\n")
        (self.directory / "passwords").write_text(f"{user}:{digest}", encoding="utf-8")
        return [
            f"auth_param basic program {SQUID_HELPERS}/basic_ncsa_auth {self.directory}/passwords",
            "auth_param basic children 1",
            "auth_param basic casesensitive on",
            "acl known proxy_auth REQUIRED",
            "http_access deny !known",
        ]

    def _inspection(self):
        here = self.directory
        _run(
            *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2"),
            *("-subj", f"/O=Example Hospital/CN={INSPECTION_CA}", "-keyout", here / "ca.key", "-out", here / "ca.pem"),
        )
        return [
            f"http_port {self.address} ssl-bump tls-cert={here}/ca.pem tls-key={here}/ca.key",
            f"sslcrtd_program {SQUID_HELPERS}/security_file_certgen",
            "sslcrtd_children 1",
            # Sign with the inspection CA although Squid does not trust the gateway's private CA.
            "sslproxy_cert_error allow all",
            "sslproxy_cert_sign signTrusted all",
            "tls_outgoing_options default-ca=off",
            "acl hello at_step SslBump1",
            "ssl_bump peek hello",
            *([f"acl exempt ssl::server_name {' '.join(self._exempt)}", "ssl_bump splice exempt"] * bool(self._exempt)),
            "ssl_bump bump all",
        ]


class HAProxy(_Server):
    """A TCP load balancer with TLS passthrough. It closes a connection whose SNI has no route.

    Args:
        routes: Maps each SNI name to its backend, ``address:port``.
        host: The IPv4 address to listen on.
        port: The port to listen on; defaults to a free one.
        namespace: The network namespace to run in.
    """

    def __init__(self, routes, *, host="127.0.0.1", port=0, namespace=""):
        super().__init__(host, port, namespace)
        self._routes = dict(routes)

    def server_names(self):
        """Return the SNI of every connection so far, routed or not; ``-`` if there was none."""
        lines = (self.directory / "output").read_text().splitlines()
        return [line.removeprefix("sni=") for line in lines if line.startswith("sni=")]

    def _configure(self):
        lines = [
            "global",
            "  maxconn 200",
            "  nbthread 1",
            "  log stdout format raw local0",
            "defaults",
            "  mode tcp",
            "  timeout connect 10s",
            "  timeout client 10m",
            "  timeout server 10m",
            "frontend sites",
            f"  bind {self.address}",
            "  log global",
            "  option logasap",
            "  log-format sni=%[var(sess.sni)]",
            "  tcp-request inspect-delay 10s",
            "  tcp-request content set-var(sess.sni) req.ssl_sni",
            "  tcp-request content accept if { req.ssl_hello_type 1 }",
            *(f"  use_backend b{i} if {{ req.ssl_sni -i {name} }}" for i, name in enumerate(self._routes)),
            *(f"backend b{i}\n  server gateway {backend}" for i, backend in enumerate(self._routes.values())),
        ]
        (self.directory / "haproxy.cfg").write_text("\n".join(lines) + "\n")
        return [shutil.which("haproxy", path=SEARCH_PATH), "-db", "-f", f"{self.directory}/haproxy.cfg"]


class ReverseProxy(_Server):
    """HAProxy as an HTTP reverse proxy that terminates TLS, and passes the browser's ``Host`` header on.

    Args:
        backend: The server behind it, ``address:port``.
        certificate: A PEM file with the private key and the certificate.
    """

    def __init__(self, backend, certificate):
        super().__init__("127.0.0.1", 0, "")
        self._backend = backend
        self._certificate = certificate

    def _configure(self):
        lines = [
            "global",
            "  maxconn 200",
            "  nbthread 1",
            "defaults",
            "  mode http",
            "  option forwardfor",
            "  timeout connect 10s",
            "  timeout client 10m",
            "  timeout server 10m",
            "listen web",
            f"  bind {self.address} ssl crt {self._certificate} alpn h2,http/1.1",
            f"  server backend {self._backend}",
        ]
        (self.directory / "haproxy.cfg").write_text("\n".join(lines) + "\n")
        return [shutil.which("haproxy", path=SEARCH_PATH), "-db", "-f", f"{self.directory}/haproxy.cfg"]


def _run(*argv, stdin=None):
    return subprocess.run(argv, input=stdin, check=True, capture_output=True, encoding="utf-8").stdout
