"""Runs on the host as ``python3 -c TEXT SOCKET``, and lets pods reach an SSH tunnel until its standard input closes.

By default sshd binds a forwarded port only to loopback, which pods cannot reach. TLS passes through unchanged.
"""

import contextlib
import os
import socket
import socketserver
import subprocess
import sys
import threading


def own_address():
    """Return the IPv4 address at which SSH arrived, or else the host's first."""
    addresses = [os.environ["SSH_CONNECTION"].split()[2]]
    addresses += subprocess.check_output(["hostname", "-I"], text=True).split()
    for address in addresses:
        if ":" not in address and not address.startswith("127."):
            return address
    sys.exit("the host needs an IPv4 address other than loopback")


def copy(source, target):
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


class Relay(socketserver.BaseRequestHandler):
    def handle(self):
        with socket.socket(socket.AF_UNIX) as tunnel:
            tunnel.connect(sys.argv[1])
            replies = threading.Thread(target=copy, args=(tunnel, self.request), daemon=True)
            replies.start()
            copy(self.request, tunnel)
            replies.join()


def main():
    server = socketserver.ThreadingTCPServer((own_address(), 0), Relay)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    address, port = server.server_address
    print(f"listening at {address}:{port}", flush=True)
    sys.stdin.read()
    os.unlink(sys.argv[1])


if __name__ == "__main__":
    main()
