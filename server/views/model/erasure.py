"""The read model of an erasure. ``server.retention.model_erasure`` fills it."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Erasure:
    """The erasure of a model's weights, planned or done."""

    model: int
    project: str
    run: str
    """The model's run, which is deleted with its checkpoints, updates, results and log."""
    files: tuple[str, ...]
    """The copies that are removed, relative to the centre's state directory."""
    withdrawn: tuple[str, ...]
    """The releases that are withdrawn, such as ``production v3``."""
    remaining: tuple[str, ...]
    """The copies and descendants that are not erased, and the aliases that still point at the model, in words."""
    backups: tuple[str, ...] = ()
    """The directories in which the scheduled backups that hold the model are replaced."""
    was_erased: bool = False
    """Whether it had already been erased."""
    is_pending: bool = False
    """Whether the control plane is still removing files, or replacing backups, in the background."""
