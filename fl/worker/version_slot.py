"""The files in a site's store through which the runner asks a task which version of the data it has read.

Like those of ``update_slot``, they exist only during the task. Readers ignore unknown keys of a later release.
"""

from __future__ import annotations

import dataclasses
import json
from typing import ClassVar, Self

from fl.worker.state_store import DirectoryStore
from fl.worker.update_slot import PREFIX

DIGESTS = f"{PREFIX}/version-digests"


@dataclasses.dataclass(frozen=True, kw_only=True)
class _File:
    KEY: ClassVar[str]

    @classmethod
    def read(cls, store: DirectoryStore) -> Self | None:
        content = store.read(cls.KEY)
        if not content:
            return None
        fields = json.loads(bytes(content))
        return cls(**{field.name: fields[field.name] for field in dataclasses.fields(cls)})

    def write(self, store: DirectoryStore) -> None:
        DirectoryStore(store.path, durable=False).write(self.KEY, [json.dumps(dataclasses.asdict(self)).encode()])


@dataclasses.dataclass(frozen=True, kw_only=True)
class Order(_File):
    """What the runner asks for. Columns have the file's names."""

    KEY: ClassVar[str] = f"{PREFIX}/version-order.json"

    key: str = dataclasses.field(repr=False)
    """The key of the digests, in hexadecimal."""
    id_column: str | None
    columns: list[str]
    """The columns that the owner offers, without those that an approval adds."""
    known_stamp: str
    """The stamp of the files whose digests the runner has."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Report(_File):
    """The task's answer. It comes with ``DIGESTS`` unless the stamp was known."""

    KEY: ClassVar[str] = f"{PREFIX}/version-report.json"

    stamp: str
    """A digest of the files' metadata, and of the settings with which they are read."""
    is_stable: bool
    """Whether the stamp was the same before and after the task."""
    digested: list[str]
    """The files in ``DIGESTS``."""
    used: list[str]
    """The files that the request reads."""
