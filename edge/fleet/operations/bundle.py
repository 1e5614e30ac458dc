"""The operation that verifies a bundle's signature on the host, before anything from the bundle is installed."""

from __future__ import annotations

import hashlib
import shlex

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.facts.system import FileOf
from edge.fleet.operations import owner_files
from edge.fleet.operations.command import Commands, command, read_fact

NAMESPACE = "fedfleet-bundle"
"""The ``ssh-keygen`` signature namespace. Signatures created for another purpose are rejected."""

SIGNER = "fleet"


@operation()
def verified(manifest: str, signature: str, signers: str) -> Commands:
    """Ensure that the host has the manifest and has verified its signature.

    Args:
        manifest: Content of ``bundle.json``.
        signature: Content of ``bundle.json.sig``.
        signers: An OpenSSH allowed signers file. A host that already has one keeps and uses its own.
    """
    path = f"{tools.BUNDLE}/bundle.json"
    existing = read_fact(FileOf, path=path)
    if existing and existing.sha256 == hashlib.sha256(manifest.encode()).hexdigest():
        host.noop("this bundle is already verified")
        return
    own = shlex.quote(tools.SIGNERS)
    install = owner_files.writing([tools.SIGNERS], f"install -m 644 new.signers {own}")
    lines = [
        "set -e",
        "umask 022",
        f"mkdir -p {tools.BUNDLE} /etc/fedfleet",
        f"cd {tools.BUNDLE}",
        # Standard input carries three files, which are split by length.
        f"head -c {len(manifest.encode())} > new.json; head -c {len(signature.encode())} > new.sig; cat > new.signers",
        f"[ -e {own} ] || {{ {install}; }} || exit 1",
        f"ssh-keygen -Y verify -f {own} -I {SIGNER} -n {NAMESPACE} -s new.sig < new.json",
        "mv new.json bundle.json && rm -f new.sig new.signers",
    ]
    yield command("\n".join(lines), timeout_s=60, stdin=f"{manifest}{signature}{signers}")
