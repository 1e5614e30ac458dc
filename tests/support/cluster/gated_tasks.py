"""Tasks that ask a ``RoundGate`` before they train. This file is bundled with a run, so it imports no test code."""

import dataclasses
import socket

from fl.tasks.builtin import digits, tabular


def _wait(address, site):
    host, port = address.split(":")
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(f"{site.id} {site.round}\n".encode())
        connection.recv(1)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Digits(digits.Digits):
    gate: str = ""

    def train_data(self, site):
        _wait(self.gate, site)
        return super().train_data(site)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Tabular(tabular.Tabular):
    gate: str = ""

    def train_data(self, site):
        _wait(self.gate, site)
        return super().train_data(site)
