"""Per-node Flower contexts for the dispatchers: created on first use, and stored only if an app modified them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from flwr.app import Context, RecordDict, UserConfig

from fl.errors import ConfigError
from fl.flower.node_config import NodeConfig
from simulations.engine.flower.keys import Keys
from simulations.engine.flower.records import copy_context


def check_node_config(node_config: Mapping[str, Any]) -> None:
    """Check the entries that a user adds to every node's ``node_config``.

    Raises:
        ConfigError: If a key is reserved or malformed, or a value is not a scalar.
    """
    for key, value in node_config.items():
        if key in ("partition-id", "num-partitions"):
            raise ConfigError(f"node_config.{key} is set by the simulator", hint="--num-sites sets the partitions")
        if not isinstance(key, str) or not re.fullmatch(r"[A-Za-z0-9_-]+", key):
            raise ConfigError(f"node_config has the key {key!r}", hint="use only letters, digits, - and _")
        if not isinstance(value, bool | int | float | str):
            raise ConfigError(f"node_config.{key} is {value!r}, must be a number, a string, true or false")


class Contexts:
    """The state that each node keeps between messages.

    Args:
        run_id: The run's ID.
        node_ids: All nodes; the first has partition 0.
        run_config: The app's run config.
        node_config: Entries of every node's ``node_config`` besides its partition.
        keys: The sites' keys, if the app uses secure aggregation.
        work: The parent of the nodes' work directories, if the app asks for them.
    """

    def __init__(
        self,
        run_id: int,
        node_ids: range,
        run_config: UserConfig,
        node_config: UserConfig | None = None,
        keys: Keys | None = None,
        *,
        work: Path | None = None,
    ) -> None:
        self._work = work
        self._run_id = run_id
        self._node_ids = node_ids
        self._run_config = run_config
        self._node_config = node_config or {}
        self._keys = keys
        self._stored: dict[int, Context] = {}

    def __len__(self) -> int:
        """Return the number of stored contexts."""
        return len(self._stored)

    def of(self, node_id: int) -> Context:
        """Return a copy of a node's context. Changes take effect only when it is passed to ``keep``."""
        if (stored := self._stored.get(node_id)) is not None:
            return copy_context(stored)
        return self._new(node_id)

    def keep(self, context: Context) -> None:
        """Store a context, unless it equals the initial one."""
        if context.state or context != self._new(context.node_id):
            self._stored[context.node_id] = context
        else:
            self._stored.pop(context.node_id, None)

    def _new(self, node_id: int) -> Context:
        partition = node_id - self._node_ids.start
        node_config: UserConfig = {
            **self._node_config,
            **(self._keys.node_config(partition) if self._keys else {}),
            "partition-id": partition,
            "num-partitions": len(self._node_ids),
        }
        if self._work:
            directory = self._work / str(partition)
            directory.mkdir(exist_ok=True)
            node_config.update(NodeConfig(work_dir=directory).entries())
        return Context(self._run_id, node_id, node_config, RecordDict(), dict(self._run_config))
