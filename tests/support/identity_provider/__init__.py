"""A certified identity provider that really runs: npm's ``oidc-provider``, made as strict as those of houses are.

Each of ``HOUSES`` is like the provider that it is named after, as far as a sign-in meets it.
"""

import contextlib
import fcntl
import json
import os
import shutil
import subprocess
from pathlib import Path

from joserfc.jwk import ECKey

from fl.system.network import ports

HERE = Path(__file__).parent
CLIENT, SECRET = "fedfleet", "a secret: with odd/characters"
ADA = {"email": "ada@example.org", "email_verified": True, "name": "Ada", "preferred_username": "ada"}
PROFILE = {"openid": ["sub"], "profile": ["name", "preferred_username"], "email": ["email", "email_verified"]}

HOUSES = {
    # Lists the realm's scopes, and refuses those that the client was not given; a mapper adds groups to any token.
    "keycloak": {
        "listed": "openid profile email groups",
        "allowed": "openid profile email",
        "claims": {**PROFILE, "profile": [*PROFILE["profile"], "groups"], "groups": []},
        "person": {**ADA, "groups": ["/fl-admins", "/house/staff"]},
    },
    # Knows no scope for groups; sends them by their object ids, and says nothing of an e-mail's verification.
    "entra": {
        "listed": "openid profile email offline_access",
        "allowed": "openid profile email offline_access",
        "claims": {**PROFILE, "profile": [*PROFILE["profile"], "groups"]},
        "person": {"preferred_username": "ada@example.org", "name": "Ada",
                   "groups": ["6f0d1c2e-4b7a-4c1d-9a53-0f5d2e7c8b11"]},
    },
    # No groups at all, and no preferred_username.
    "google": {
        "listed": "openid profile email",
        "allowed": "openid profile email",
        "claims": PROFILE,
        "person": {"email": "ada@example.org", "email_verified": True, "name": "Ada"},
    },
    # Groups only for who asks for them.
    "dex": {
        "listed": "openid profile email groups offline_access",
        "allowed": "openid profile email groups offline_access",
        "claims": {**PROFILE, "groups": ["groups"]},
        "person": {**ADA, "groups": ["fl-admins"]},
    },
}  # fmt: skip


def missing():
    """Why it cannot run here; empty if it can."""
    return "" if shutil.which("npm") and shutil.which("node") else "Node.js is not installed: apt-get install npm"


def modules():
    """Its packages, at the versions of the lock file; fetched once."""
    cache = Path(os.environ.get("FEDFLEET_CACHE") or Path.home() / ".cache/fedfleet") / "identity-provider"
    cache.mkdir(parents=True, exist_ok=True)
    lock = (HERE / "package-lock.json").read_text()
    with (cache / "lock").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        if not (cache / "installed").exists() or (cache / "installed").read_text() != lock:
            for name in ("package.json", "package-lock.json"):
                shutil.copy(HERE / name, cache)
            words = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"]
            subprocess.run(words, cwd=cache, check=True, capture_output=True, timeout=300)
            (cache / "installed").write_text(lock)
    return cache / "node_modules"


@contextlib.contextmanager
def serving(house, back, *, port=None, host="127.0.0.1", pem=None, **changes):
    """A provider like that of a house; its issuer.

    Args:
        house: One of ``HOUSES``.
        back: Where it may send the browser to.
        port: To take up again one that was there before, with other keys.
        host: Where it listens.
        pem: A file with its key and certificate, for HTTPS.
        changes: Of what the house is like.
    """
    port = port or ports.free_port()
    key = ECKey.generate_key("P-256", {"use": "sig", "alg": "ES256"})
    key.ensure_kid()
    given = {"port": port, "modules": str(modules()), "client": CLIENT, "secret": SECRET, "back": back}
    issuer = f"{'https' if pem else 'http'}://{host}:{port}"
    given |= {"issuer": issuer, "host": host, "pem": pem and str(pem)}
    given |= {**HOUSES[house], "keys": [key.as_dict(private=True)], **changes}
    words = ["node", str(HERE / "server.mjs"), json.dumps(given)]
    process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        assert process.stdout.readline() == "ready\n", process.stderr.read()
        yield issuer
    finally:
        process.terminate()
        process.communicate()
