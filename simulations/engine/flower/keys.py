"""Temporary keys for a simulated Flower app that uses ``SecureGrid``, in the places where a deployment has them."""

from __future__ import annotations

import contextlib
import dataclasses
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from flwr.app import UserConfig

from fl.flower.node_config import NodeConfig

RUN_CONFIG_KEY = "secagg"
"""The run config key that ``fl run start`` sets to the directory of the server's keys."""


@dataclasses.dataclass(frozen=True, slots=True)
class Keys:
    """The keys of a simulated federation.

    Attributes:
        directory: Has the server's keys and the roster, and a subdirectory for each site.
        names: The sites' names, by partition.
    """

    directory: Path
    names: Sequence[str]

    def node_config(self, partition: int) -> UserConfig:
        """Return the entries that ``secagg_mod`` needs at a site."""
        name = self.names[partition]
        return {**NodeConfig(site=name, secagg_dir=self.directory / name).entries()}


@contextlib.contextmanager
def temporary_keys(names: Sequence[str]) -> Iterator[Keys]:
    """Create keys for the server and the sites, and delete them on exit."""
    # These import cryptography, which other apps do not need.
    from fl.secagg.storage import AGGREGATOR_KEY, AUTHORITY, ROSTER, write_private_key
    from simulations.engine.secure import secure_federation

    with tempfile.TemporaryDirectory(prefix="fedfleet-keys-") as scratch:
        directory = Path(scratch)
        credentials, _ = secure_federation(directory, list(names))
        write_private_key(directory / AGGREGATOR_KEY, credentials.identity.key)
        (directory / ROSTER).write_bytes(credentials.roster)
        (directory / AUTHORITY).write_text(credentials.authority.hex())
        yield Keys(directory, names)
