"""The tensors that are never sent: the frozen base, which every site builds, and local tensors, which each site trains.

Trained parameters are meaningless without their base, so they identify it: their last entry is an empty array whose
*name* holds the base's digest, size and seed. The name is part of the layout, so it survives transport, masking,
aggregation and storage, and an update trained on a different base has a different layout.

In the same way, the entry ``__local__/NAME`` stands for each local tensor, so that a global model that lacks layers is
recognisable everywhere. The entry is empty, or holds the initial value from the model of a warm start. Its update is
always zero.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable
from typing import Literal

from fl.errors import TaskError
from fl.system.text import join_names

Role = Literal["shared", "frozen", "local"]
"""See ``fl.tasks.Task.role``."""

LOCAL = "__local__/"
"""Prefix of the entry that stands for a local tensor."""

OTHER_BASE = "other_base"
"""The failure code of a site whose base differs from the run's."""

_ENTRY = re.compile(r"__base__/sha256=([0-9a-f]{64})/bytes=([0-9]{1,20})/seed=([0-9]{1,20})")


@dataclasses.dataclass(frozen=True, slots=True)
class FrozenBase:
    """The identity of a model's frozen base."""

    digest: str
    """SHA-256 over names, types, shapes and bytes of the frozen tensors."""

    size_bytes: int
    """The total size of the frozen tensors."""

    seed: int
    """The seed of the global generators while the model is built, so that random frozen tensors match everywhere."""

    @property
    def entry(self) -> str:
        """The name of the empty marker array."""
        return f"__base__/sha256={self.digest}/bytes={self.size_bytes}/seed={self.seed}"


def base_of(names: Iterable[str]) -> FrozenBase | None:
    """Return the base that a model's array names identify, or ``None`` if the arrays are the whole model."""
    found = next(filter(None, map(_ENTRY.fullmatch, names)), None)
    return FrozenBase(found[1], int(found[2]), int(found[3])) if found else None


class BaseMismatchError(TaskError):
    """The local frozen base differs from the one that the run was trained on."""

    def __init__(self, here: str, wanted: str) -> None:
        hint = "use the same files of the base model, and the same versions of its libraries, everywhere"
        super().__init__(
            f"base model mismatch: the frozen part has sha256 {here[:16]} here, but {wanted[:16]} in the run",
            hint=hint,
            # Guesses about a frozen tensor that was built from the data could be tested against the site's digest.
            public=f"base model mismatch: the frozen part does not have the run's sha256 {wanted[:16]}; {hint}",
        )


def local_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return the tensors that a model's array names mark as local."""
    return tuple(name.removeprefix(LOCAL) for name in names if name.startswith(LOCAL))


class IncompleteModelError(TaskError):
    """A global model was to be used without the local tensors that only the sites have."""

    def __init__(self, names: tuple[str, ...], purpose: str = "used", hint: str = "") -> None:
        super().__init__(
            f"the global model cannot be {purpose}: it lacks local tensors that stay at the sites "
            f"({join_names(names, 1)})",
            hint=hint or "each site's owner can evaluate and export its personalised model with fl site personal",
            public=True,
        )


def check_complete(names: Iterable[str], purpose: str = "used", hint: str = "") -> None:
    """Raise ``IncompleteModelError`` if a model with these array names lacks local tensors."""
    if local := local_names(names):
        raise IncompleteModelError(local, purpose, hint)
