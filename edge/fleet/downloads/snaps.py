"""What ``snap download`` does, for any architecture and without snapd.

Checked against the pages ``info`` and ``assertions`` of the store's API documentation, and ``store/details_v2.go``,
``store/store_asserts.go`` and ``asserts/fetcher.go`` in canonical/snapd. Assertions are not in the lock file, because
the store reissues them. Canonical signs them, and each host's snapd verifies them and the snap.
"""

from __future__ import annotations

import base64
import json
import re
from typing import Final

from edge.fleet.downloads.cache import Remote
from edge.fleet.downloads.catalogue import Catalogue
from edge.fleet.downloads.client import shown

STORE: Final = "https://api.snapcraft.io/v2"
SERIES: Final = "16"
HEADERS: Final = {"Snap-Device-Series": SERIES}

BUILT_IN: Final = ("account/canonical", "account-key/-CvQKAwRQ5h3Ffn10FILJoEZUXOv6km9FwA80-Rcj-f-6jadQ89VRswHNiEB9Lxk")
"""The root of trust, which snapd has built in (``asserts/sysdb/trusted.go``)."""

DECLARATION_FORMAT: Final = 5
"""One below the newest in ``asserts/asserts.go``, because the host's own snapd reads the first declaration."""


def find(catalogue: Catalogue, name: str, channel: str, architecture: str) -> Remote:
    """Pin the revision that a channel has."""
    url = f"{STORE}/snaps/info/{name}"

    def look_up() -> Remote:
        with catalogue.parsing(url, f"the channel {channel} for {architecture}"):
            for release in json.loads(catalogue.checksums(url, HEADERS))["channel-map"]:
                offered = release["channel"]
                if f"{offered['track']}/{offered['risk']}" == channel and offered["architecture"] == architecture:
                    download = release["download"]
                    file = f"{name}_{int(release['revision'])}.snap"
                    return Remote(name=file, url=shown(download["url"]), digest=f"sha3_384:{download['sha3-384']}")
            raise KeyError(channel)

    return catalogue.pin(f"snap {name} {channel} {architecture}", look_up)


def assertions(catalogue: Catalogue, snap: Remote) -> bytes:
    """Return a snap's ``.assert`` file: its revision, after everything that is needed to verify that."""
    seen = set(BUILT_IN)
    chain = []

    def visit(key: str) -> None:
        if key in seen:
            return
        seen.add(key)
        assertion, prerequisites = _assertion(catalogue, key, snap)
        for prerequisite in prerequisites:
            visit(prerequisite)
        chain.append(assertion.rstrip(b"\n") + b"\n")

    digest = bytes.fromhex(snap.digest.partition(":")[2])
    visit(f"snap-revision/{base64.urlsafe_b64encode(digest).decode()}")
    return b"\n".join(chain)


def _assertion(catalogue: Catalogue, key: str, snap: Remote) -> tuple[bytes, list[str]]:
    """Return an assertion and the keys of its prerequisites."""
    url = f"{STORE}/assertions/{key}"
    if key.startswith("snap-declaration/"):
        url += f"?max-format={DECLARATION_FORMAT}"
    path = catalogue.cache.document_path(f"{url} {snap.digest}")  # a new revision gets current assertions
    is_cached = path.is_file()
    if is_cached:
        assertion = path.read_bytes()
    else:
        assertion = catalogue.client.read(url, {**HEADERS, "Accept": "application/x.ubuntu.assertion"})
    with catalogue.parsing(url, "an assertion"):
        head, _ = assertion.decode().split("\n\n", 1)
        prerequisites = _prerequisites(dict(re.findall(r"^(\S+): (.*)", head, re.MULTILINE)))
    if not is_cached:
        catalogue.cache.write(path, assertion)
    catalogue.paths[url] = path
    return assertion, prerequisites


def _prerequisites(headers: dict[str, str]) -> list[str]:
    keys = [f"account-key/{headers['sign-key-sha3-384']}"]
    keys += [f"account/{headers[name]}" for name in ("account-id", "publisher-id", "developer-id") if name in headers]
    if headers["type"] == "snap-revision":
        keys.append(f"snap-declaration/{SERIES}/{headers['snap-id']}")
    return keys
