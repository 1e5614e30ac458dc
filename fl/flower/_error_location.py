"""Applies the owner's policy to the location of an error that is raised outside ``fl.worker``'s pipeline."""

from __future__ import annotations

from pathlib import Path

from flwr.app import Context

from fl import disclosure
from fl.errors import FLError
from fl.policy.owner_policy import OwnerPolicy


def with_allowed_location(reason: str, err: BaseException, context: Context) -> str:
    """Add the file and line to a redacted error, unless the policy requires differential privacy or is unreadable."""
    directory = context.node_config.get("secagg-dir")
    try:
        policy = OwnerPolicy.read(Path(str(directory)) if directory else None)
    except FLError:
        return reason
    return reason if policy.needs_noise else disclosure._with_location(reason, err)
