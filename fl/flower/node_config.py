"""What a site tells its tasks through Flower's ``node_config``, and the only code that knows the keys and encodings.

Flower allows only scalars there, so ``task`` and ``access`` are sent as encoded JSON. The entries are part of the
digest under which a site stores a reply or an update, so neither a key nor an encoding may change. This module does not
import Flower, because the link uses it too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.errors import ConfigError

Scalar = bool | int | float | str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The entries that fedfleet sets. Those of the owner, and Flower's partition, stay beside them.

    Example:
        >>> NodeConfig(site="oslo", ranks=0).entries()
        {'site': 'oslo', 'fedfleet-ranks': 0}
    """

    site: str | None = None
    """The site's ID."""
    data_dir: Path | None = None
    ranks: int | None = None
    """The number of processes of data-parallel training; 0 is one for each GPU."""
    task: SiteTask = dataclasses.field(default_factory=SiteTask)
    """The site's column names and settings for the dataset."""
    access: DataAccess = dataclasses.field(default_factory=DataAccess)
    secagg_dir: Path | None = None
    """The directory with the site's secure aggregation keys; see ``fl.worker.secagg``."""
    run_name: str = ""
    """The centre's name for the run."""
    interpreter: str = ""
    """The interpreter of a script's environment."""
    has_public_seeds: bool = False
    """Whether ``site.toml`` has ``public_seeds``."""
    run_secret: bytes | None = dataclasses.field(default=None, repr=False)
    """See ``edge.runner.state.run_secrets``. Empty if the seeds are public, and ``None`` without a runner."""
    work_dir: Path | None = None
    """The files of the run's work directory."""

    @classmethod
    def read(cls, entries: Mapping[str, object]) -> NodeConfig:
        """Return the fields in a ``node_config``.

        Raises:
            ConfigError: If a value is invalid. The message does not quote it, because an app may have written it.
        """
        values: dict[str, Any] = {}
        for name, entry in _ENTRIES.items():
            if entry.key in entries:
                try:
                    values[name] = entry.decode(entries[entry.key])
                except (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError, ConfigError):
                    raise ConfigError(f"node_config.{entry.key} is invalid", public=True) from None
        return cls(**values)

    def entries(self) -> dict[str, Scalar]:
        """Return the entries of the fields that are set."""
        unset = NodeConfig()
        return {
            entry.key: entry.encode(getattr(self, name))
            for name, entry in _ENTRIES.items()
            if getattr(self, name) != getattr(unset, name)
        }


def key_of(field: str) -> str:
    """Return the key of one of ``NodeConfig``'s fields."""
    return _ENTRIES[field].key


def replaced(entries: Mapping[str, Any], **fields: Any) -> dict[str, Any]:
    """Return a ``node_config`` with new values of some fields, without decoding the previous ones.

    Example:
        >>> replaced({"ward": "east", "data-dir": "/old"}, data_dir=None, run_name="trial")
        {'ward': 'east', 'run-name': 'trial'}
    """
    keys = set(map(key_of, fields))
    return {key: value for key, value in entries.items() if key not in keys} | NodeConfig(**fields).entries()


class _Entry(NamedTuple):
    key: str
    encode: Callable[[Any], Scalar]
    decode: Callable[[Any], object]


def _path(value: object) -> Path | None:
    return Path(str(value)) if value else None


_ENTRIES = {
    "site": _Entry("site", str, str),
    "data_dir": _Entry("data-dir", str, _path),
    "ranks": _Entry("fedfleet-ranks", int, int),
    "task": _Entry("task-rename", SiteTask.encode, SiteTask.decode),
    "access": _Entry("data-access", DataAccess.encode, DataAccess.decode),
    "secagg_dir": _Entry("secagg-dir", str, _path),
    "run_name": _Entry("run-name", str, str),
    "interpreter": _Entry("fedfleet-interpreter", str, str),
    "has_public_seeds": _Entry("fedfleet-public-seeds", bool, lambda value: value is True),
    "run_secret": _Entry("fedfleet-run-secret", bytes.hex, bytes.fromhex),
    "work_dir": _Entry("fedfleet-work-dir", str, _path),
}
