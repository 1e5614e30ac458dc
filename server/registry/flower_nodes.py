"""Reconcile SuperLink's list of nodes with the site registry. Called by ``registrar``.

The registry is the source of truth and changes first, because the gateway authenticates against it. SuperLink follows
when it is reachable. ``sync`` is idempotent, and runs after each change, at startup and every few seconds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Protocol

from sqlalchemy import select

from fl.errors import InputError
from server.registry.sites import Registry
from server.store.rows import bump_revision, record_site_event
from server.store.tables import Key, Site


class RegisteredNode(Protocol):
    """A node at SuperLink, as ``fl.flower.wire.control.Node``."""

    @property
    def node_id(self) -> int:
        """Flower's node ID."""

    @property
    def public_key(self) -> bytes:
        """The node's public key in PEM form."""


class NodeControl(Protocol):
    """The part of ``fl.flower.wire.control.Control`` that this module uses."""

    def register_node(self, public_key: bytes, *, name: str) -> int:
        """Register a public key as a node and return its ID."""

    def unregister_node(self, node_id: int) -> None:
        """Unregister a node."""

    def nodes(self) -> Sequence[RegisteredNode]:
        """Return all registered nodes."""


def sync(registry: Registry, control: NodeControl) -> list[str]:
    """Register the nodes of active and quarantined sites at SuperLink, and unregister those of other sites.

    Args:
        registry: The desired state.
        control: A client for SuperLink.

    Returns:
        One message per change or failure.

    Raises:
        UnreachableError: If SuperLink does not respond. The changes made so far are recorded.
    """
    to_register, to_unregister = _wanted(registry)
    registered = _registered(control)
    lines = []
    for key, site in to_unregister:
        if key.sha256 in registered:
            control.unregister_node(registered[key.sha256])
        _set_node(registry, key, None, f"node {key.node_id} unregistered")
        lines.append(f"unregistered the node of {site.id}")
    for key, site in to_register:
        node_id = registered.get(key.sha256)
        if node_id is None:
            try:
                node_id = control.register_node(key.public, name=site.id)
            except InputError as err:
                node_id = _registered(control).get(key.sha256)  # by another process, a moment ago
                if node_id is None:
                    lines.append(f"{site.id} cannot be registered: {err.message}; fl server site rejoin {site.id}")
                    continue
            lines.append(f"registered the node of {site.id}")
        if key.node_id != str(node_id):
            _set_node(registry, key, node_id, f"node {node_id} registered")
    return lines


def is_current(registry: Registry) -> bool:
    """Return whether the last ``sync`` has applied every change of the registry."""
    to_register, to_unregister = _wanted(registry)
    return not to_unregister and all(key.node_id is not None for key, _ in to_register)


def _wanted(registry: Registry) -> tuple[list[tuple[Key, Site]], list[tuple[Key, Site]]]:
    """Return the keys that should have a node, and those that have one but should not."""
    with registry.store.read() as session:
        rows = session.execute(
            select(Key, Site).join(Site, Site.number == Key.site).where(Key.kind == "node").order_by(Site.id)
        ).all()
    to_register, to_unregister = [], []
    for key, site in rows:
        if key.until_s is None and site.state in ("active", "quarantined"):
            to_register.append((key, site))
        elif key.node_id is not None:
            to_unregister.append((key, site))
    return to_register, to_unregister


def unregister_unknown(registry: Registry, control: NodeControl) -> None:
    """Unregister nodes whose key is not in the registry, such as those of an earlier ``fl up`` in this directory."""
    with registry.store.read() as session:
        known = set(session.scalars(select(Key.sha256)))
    for digest, node_id in _registered(control).items():
        if digest not in known:
            control.unregister_node(node_id)


def _registered(control: NodeControl) -> dict[str, int]:
    return {hashlib.sha256(node.public_key).hexdigest(): node.node_id for node in control.nodes()}


def _set_node(registry: Registry, key: Key, node_id: int | None, message: str) -> None:
    with registry.store.write() as session:
        row = session.get_one(Key, key.sha256)
        if row.node_id == (None if node_id is None else str(node_id)):
            return  # another process was quicker
        row.node_id = None if node_id is None else str(node_id)
        record_site_event(session, row.site, registry.now(), "node", message)
        bump_revision(session)
