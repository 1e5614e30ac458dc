"""Facts for the doctor about DNS resolution and connectivity from a host to the gateway."""

from __future__ import annotations

import dataclasses
import re
import shlex

from pyinfra.api.facts import FactBase

from fl.link.identity import sni_names
from fl.secagg.encoding import printable

REASONS = {
    5: "the proxy's name does not resolve",
    6: "the name is not known",
    7: "the connection was refused",
    28: "no answer within 10 s",
}
"""Exit statuses of curl for failures before the TLS handshake."""

PROXY_REASONS = {
    403: "the proxy does not allow this host or port (HTTP 403)",
    407: "the proxy requires other credentials (HTTP 407); only Basic authentication is supported",
}

LOGIN_VARIABLE = "fedfleet_proxy_login"
"""Shell variable with the base64-encoded proxy credentials. The worker reads it from standard input."""


@dataclasses.dataclass(frozen=True, slots=True)
class Reach:
    """The result of a connectivity check."""

    is_reached: bool | None
    """Whether a TLS server presented a certificate; ``None`` if the host has no curl."""
    reason: str
    issuer: str = ""
    """The issuer of that certificate."""
    is_verified: bool | None = None
    """Whether it is the gateway's, according to the centre's CA; ``None`` if that was not checked."""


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
    """Whether the host can connect to the gateway as a site does: through its proxy, and with the same SNI."""

    def command(self, address: str, proxy: str = "", authorities: str = "", read_secret: str = "") -> str:
        """Run curl for each server name that a site tries, until a certificate is verified.

        The first call shows the issuer, and the second verifies it. The credentials are passed on standard input.

        Args:
            address: The gateway's ``host:port``.
            proxy: The proxy's URL; empty for none.
            authorities: The centre's CA certificates, in PEM format.
            read_secret: Command that prints the base64-encoded credentials if ``LOGIN_VARIABLE`` is empty.
        """
        # Without a port, curl would use 1080 and a site 443.
        proxy += ":443" if proxy and not re.search(r":\d+/?$", proxy) else ""
        through = f"--proxy {shlex.quote(proxy)} --noproxy ''" if proxy else "--noproxy '*'"
        curl = f"curl -q -s -K - -o /dev/null --connect-timeout 10 --max-time 15 {through}"
        header = r"""[ -z "$login" ] || printf 'proxy-header = "Proxy-Authorization: Basic %s"\n' "$login" """
        # The verbose output contains the credentials, so only these lines leave the host.
        keep = r"grep -E '^(\* +issuer:|curl )'"
        host = address.rpartition(":")[0].strip("[]")
        lines = [
            "command -v curl >/dev/null || { echo none; exit 0; }",
            f"login=${{{LOGIN_VARIABLE}:-}}",
            f'[ -n "$login" ] || login=$(printf %s "$({read_secret} | base64 -d)" | base64 -w0)' if read_secret else "",
            f"""c() {{ {{ {header}; }} | {curl} --connect-to {shlex.quote(f"::{address}")} "$@" "https://$name/"; }}""",
            f"""ca=$(mktemp); trap 'rm -f "$ca"' EXIT; printf %s {shlex.quote(authorities)} > "$ca" """,
            f"for name in {shlex.join(sni_names(host))}; do",
            rf"""seen=$({{ c -kv -w '\ncurl %{{http_connect}} ' 2>&1; echo $?; }} | {keep}); echo "$seen" """,
            'case "$seen" in *issuer:*) ;; *" 35") continue;; *) break;; esac',
            '[ -s "$ca" ] || break',
            # The gateway rejects curl for lack of a client certificate, so the exit status does not show success.
            # When it verifies, curl prints the issuer only of a trusted certificate, and exits with 60 otherwise.
            f"""seen=$({{ c -v --cacert "$ca" --capath /nonexistent 2>&1; echo "curl $?"; }} | {keep})""",
            'case "$seen" in *"curl 60") echo untrusted;; *issuer:*) echo verified; break;; *) break;; esac',
            "done",
        ]
        return "\n".join(line.rstrip() for line in lines if line)

    @staticmethod
    def default() -> Reach:
        """Return an unknown result."""
        return Reach(None, "no answer")

    def process(self, output: list[str]) -> Reach:
        """Parse the issuer, the proxy's HTTP status and curl's exit statuses."""
        text = "\n".join(output)
        attempts = re.findall(r"^curl (\d+) (\d+)$", text, re.MULTILINE)
        if not attempts:
            return Reach(None, "the host has no curl")
        if issuers := re.findall(r"^\* +issuer: (.*)$", text, re.MULTILINE):
            is_verified = True if "verified" in output else False if "untrusted" in output else None
            return Reach(True, "", printable(issuers[-1].strip(), 200), is_verified)
        http_status, status = map(int, attempts[-1])
        if http_status not in (0, 200):
            return Reach(False, PROXY_REASONS.get(http_status, f"the proxy could not connect (HTTP {http_status})"))
        if status == 35:
            return Reach(False, "the TLS handshake failed: a load balancer or firewall may not accept the SNI")
        return Reach(False, REASONS.get(status, f"curl failed with status {status}"))
