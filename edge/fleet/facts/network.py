"""Facts for the doctor about DNS resolution and connectivity from a host to the gateway."""

from __future__ import annotations

import dataclasses
import re
import shlex

from pyinfra.api.facts import FactBase

REASONS = {
    5: "the proxy's name does not resolve",
    6: "the name is not known",
    7: "the connection was refused",
    28: "no answer within 10 s",
    56: "the proxy refused",
    97: "the proxy refused",
}
"""Exit statuses of curl that mean unreachable. Any other failure comes from the gateway, which requires mTLS."""


@dataclasses.dataclass(frozen=True, slots=True)
class Reach:
    """The result of a connectivity check."""

    is_reached: bool | None
    """``None`` if the check could not run because the host has no curl."""
    reason: str


class Resolves(FactBase[tuple[str, ...]]):
    """The addresses that a name resolves to on the host."""

    def command(self, host: str) -> str:
        """Use the system resolver, including ``/etc/hosts``."""
        return f"timeout 10 getent ahosts {shlex.quote(host)} || true"

    @staticmethod
    def default() -> tuple[str, ...]:
        """Return no addresses."""
        return ()

    def process(self, output: list[str]) -> tuple[str, ...]:
        """Return the addresses in order, without duplicates."""
        return tuple(dict.fromkeys(line.split()[0] for line in output if line.strip()))


class Reaches(FactBase[Reach]):
    """Whether the host can connect to the gateway."""

    def command(self, address: str, proxy: str = "") -> str:
        """Run curl and print its exit status."""
        through = f"--proxy {shlex.quote(proxy)}" if proxy else "--noproxy '*'"
        curl = (
            f"curl -sk -o /dev/null --connect-timeout 10 --max-time 15 {through} {shlex.quote(f'https://{address}/')}"
        )
        return f"if command -v curl >/dev/null; then {curl}; echo curl $?; else echo none; fi"

    @staticmethod
    def default() -> Reach:
        """Return an unknown result."""
        return Reach(None, "no answer")

    def process(self, output: list[str]) -> Reach:
        """See ``REASONS``."""
        found = re.fullmatch(r"curl (\d+)", output[-1].strip())
        if not found:
            return Reach(None, "the host has no curl")
        status = int(found[1])
        return Reach(False, REASONS[status]) if status in REASONS else Reach(True, "")
