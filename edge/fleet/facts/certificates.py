"""Facts about a cluster's certificates, for the doctor: expiry dates, and whether strict clients accept the CA."""

from __future__ import annotations

import dataclasses
import datetime
import re
import shlex

from pyinfra.api.facts import FactBase

from edge.fleet.facts.base import MappingFact


class CertificateEnds(MappingFact[datetime.datetime]):
    """Expiry times of certificates, by path. Missing files are omitted."""

    def command(self, paths: str) -> str:
        """Print one line per certificate. ``paths`` is space-separated."""
        files = " ".join(shlex.quote(path) for path in paths.split())
        print_expiry = 'openssl x509 -noout -enddate -in "$f" 2>/dev/null'
        return f'for f in {files}; do [ -r "$f" ] && echo "$f $({print_expiry})"; done; true'

    def process(self, output: list[str]) -> dict[str, datetime.datetime]:
        """Parse ``/path notAfter=Nov 25 10:11:12 2027 GMT``."""
        expiries = {}
        for line in output:
            if found := re.match(r"(\S+) notAfter=(\w{3}) +(\d+) (\S+) (\d{4}) GMT", line):
                path, month, day, clock, year = found.groups()
                moment = datetime.datetime.strptime(f"{year} {month} {day} {clock}", "%Y %b %d %H:%M:%S")
                expiries[path] = moment.replace(tzinfo=datetime.UTC)
        return expiries


@dataclasses.dataclass(frozen=True, slots=True)
class Authority:
    """A certificate authority's extensions."""

    has_key_usage: bool
    is_marked_authority: bool


class CertificateAuthority(FactBase[Authority | None]):
    """The extensions of a CA certificate. Python 3.13 and other strict clients reject a CA without keyUsage."""

    def command(self, path: str) -> str:
        """Print the certificate as text."""
        file = shlex.quote(path)
        return f"if [ -r {file} ]; then openssl x509 -noout -text -in {file} 2>/dev/null; fi; true"

    def process(self, output: list[str]) -> Authority | None:
        """Return ``None`` if the file does not exist."""
        text = "\n".join(output)
        if "Certificate:" not in text:
            return None
        return Authority("X509v3 Key Usage" in text, "CA:TRUE" in text)
