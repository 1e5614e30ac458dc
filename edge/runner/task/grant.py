"""What an admitted task's custom code may reach. ``edge.runner.executors.warm.sandbox`` enforces it."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Grant:
    """The rights of one run's custom code, besides its own directories."""

    is_confined: bool = True
    may_be_unconfined: bool = False
    """Whether a script may run in a pod whose kernel cannot confine it."""
    has_network: bool = False
    has_ranks: bool = False
    readable: tuple[str, ...] = ()
    """The dataset, and the paths that the owner has named."""
    interpreter: str = ""
    """That of a script's environment."""
    other_data: tuple[str, ...] = ()
    """The other datasets, which may be inside a directory of the software or one that the owner has named."""
    folder: str = ""
    """The name of a Flower app's working directory."""
