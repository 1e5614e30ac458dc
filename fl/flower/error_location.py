"""Applies the owner's policy to the location of an error that is raised outside ``fl.worker``'s pipeline."""

from __future__ import annotations

from flwr.app import Context

from fl import disclosure
from fl.errors import FLError
from fl.flower.node_config import NodeConfig
from fl.policy.owner_policy import OwnerPolicy


def allows_locations(context: Context) -> bool:
    """Whether the site's policy is readable and does not require differential privacy."""
    try:
        policy = OwnerPolicy.read(NodeConfig.read(context.node_config).secagg_dir)
    except FLError:
        return False
    return not policy.needs_noise


def with_allowed_location(reason: str, err: BaseException, context: Context) -> str:
    """Add the file and line to a redacted error, if the policy allows that."""
    return disclosure.with_location(reason, err) if allows_locations(context) else reason
