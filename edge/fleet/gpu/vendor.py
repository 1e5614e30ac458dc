"""The record that describes a GPU vendor to the deploys and the chart values."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Vendor:
    """How a GPU vendor's devices appear in Kubernetes."""

    resource: str
    """Resource of its device plugin for a whole GPU."""
    runtime_class: str = ""
    """RuntimeClass for pods with a GPU. Empty: the node's default runtime."""
    has_group: bool = False
    """Whether its device files belong to a host group that non-root pods are not members of."""
