"""Adapts any strategy of ``flwr.serverapp.strategy`` to the round engine.

A run file selects one with ``name = "flwr.serverapp.strategy:FedTrimmedAvg"`` and the strategy's own arguments. As in
Flower's loop, the strategy receives each surviving site's parameters and ``num-examples``. It therefore holds about one
model per site in memory, in addition to its own arrays, unlike the strategies of ``fl.strategies``.

A Flower strategy keeps its state in attributes. Dicts and lists of arrays of the model's size, such as FedOpt's
moments, are saved in the journal and restored when a run resumes. Any other state is reset on resume.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any, Literal, cast

import numpy as np
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAdagrad, FedAdam, FedAvgM, FedYogi
from flwr.serverapp.strategy import Strategy as FlowerStrategy

from fl.arrays import F32, Layout
from fl.config import unknown
from fl.errors import ConfigError, RunError
from fl.flower import records
from fl.flower.wire.messages import ensure_identity
from fl.strategies.averaging import example_shares
from fl.strategies.base import Strategy, Update
from fl.strategies.blockwise import AggregatedBlock
from fl.strategies.statistics import find_running_statistics, next_running_statistics

OPTIMISERS = (FedAdagrad, FedAdam, FedAvgM, FedYogi)
"""Strategies with a server optimiser. Batch normalisation statistics are averaged instead of optimised."""


class FlowerAggregator:
    """A Flower strategy behind the engine's interface. Holds all updates of a round in memory.

    Args:
        strategy: Any ``flwr.serverapp.strategy.Strategy``.
    """

    needs: Literal["updates"] = "updates"

    def __init__(self, strategy: FlowerStrategy) -> None:
        ensure_identity()
        self.strategy = strategy

    def minimum_updates(self) -> int:
        """Return the number of nodes that the strategy requires; with fewer, it would wait forever."""
        names = ("min_train_nodes", "min_available_nodes")
        return max([1, *(int(getattr(self.strategy, name, 1)) for name in names)])

    def site_options(self) -> Mapping[str, float]:
        """Return the options for sites. Among Flower's strategies, only FedProx has one."""
        mu = getattr(self.strategy, "proximal_mu", None)
        return {} if mu is None else {"proximal_mu": float(mu)}

    def fold(
        self, layout: Layout, model_P: F32, updates: Sequence[Update], state: Mapping[str, F32], *, round: int
    ) -> Iterator[AggregatedBlock]:
        """Let the strategy aggregate the round's replies.

        Raises:
            RunError: If the strategy returns no model, or one with a different layout.
        """
        for key, vector in state.items():
            _restore(self.strategy, key, layout, vector)
        replies = [self._reply(i, layout, model_P, update) for i, update in enumerate(updates, start=1)]
        try:
            self._configure(layout, model_P, len(updates), round)
            arrays, _ = self.strategy.aggregate_train(round, replies)
        except Exception as err:  # a strategy may raise anything
            raise RunError(f"round {round}: {type(self.strategy).__name__}: {err}") from err
        if arrays is None:
            raise RunError(
                f"round {round}: {type(self.strategy).__name__} returned no model for {len(replies)} replies"
            )
        model = {name: np.asarray(array.numpy(), np.float32) for name, array in arrays.items()}
        if difference := layout.difference(Layout.of(model)):
            raise RunError(f"round {round}: the model of {type(self.strategy).__name__}: {difference}")
        next_P = _flat(model.values())
        if isinstance(self.strategy, OPTIMISERS) and (found := find_running_statistics(layout)):
            mean_P = np.zeros_like(model_P)
            for update, share in zip(updates, example_shares(updates), strict=True):
                for statistic in found:
                    mean_P[statistic.where] += np.float32(share) * update.vector_P[statistic.where]
            for where, values in next_running_statistics(found, slice(0, len(model_P)), model_P, mean_P):
                next_P[where] = values
        yield AggregatedBlock(0, next_P, _capture_state(self.strategy, layout))

    def _configure(self, layout: Layout, model_P: F32, nodes: int, round: int) -> None:
        """Call ``configure_train`` with the round's model, as Flower's loop does, and discard the messages."""
        record = records.encode_arrays(layout.split(model_P))
        list(self.strategy.configure_train(round, record, ConfigRecord(), cast(Grid, _StubGrid(nodes))))

    @staticmethod
    def _reply(number: int, layout: Layout, model_P: F32, update: Update) -> Message:
        local = {
            name: part + change
            for (name, part), change in zip(
                layout.split(model_P).items(), layout.split(update.vector_P).values(), strict=True
            )
        }
        content = RecordDict(
            {
                "arrays": records.encode_arrays(local),
                "metrics": MetricRecord({records.NUM_EXAMPLES: update.num_examples}),
            }
        )
        return Message(content, reply_to=Message(RecordDict(), number, "train"))


class _StubGrid:
    """The minimal Grid that a strategy needs to sample nodes."""

    def __init__(self, nodes: int) -> None:
        self._nodes = nodes

    def get_node_ids(self) -> list[int]:
        """Return the ids 1 to n."""
        return list(range(1, self._nodes + 1))


def create(module: ModuleType, class_name: str, arguments: Mapping[str, Any]) -> FlowerStrategy:
    """Instantiate a Flower strategy from a module.

    Raises:
        ConfigError: If the class does not exist, or rejects the arguments.
    """
    cls = getattr(module, class_name, None)
    if not (isinstance(cls, type) and issubclass(cls, FlowerStrategy)):
        known = [name for name, value in vars(module).items() if _is_strategy(value)]
        if not known:
            hint = "derive a class from fl.strategies.Strategy"
            raise ConfigError(f"{module.__name__}:{class_name} is not a strategy, and the module has none", hint=hint)
        raise unknown(f"strategy in {module.__name__}:", class_name, known)
    try:
        return cls(**arguments)
    except (TypeError, ValueError) as err:
        raise ConfigError(f"strategy {class_name}: {err}") from err


def _is_strategy(value: Any) -> bool:
    return isinstance(value, type) and issubclass(value, FlowerStrategy | Strategy) and not inspect.isabstract(value)


def _capture_state(strategy: FlowerStrategy, layout: Layout) -> dict[str, F32]:
    """Return the model-sized array state in a strategy's attributes, keyed by ``<attribute>.<dict or list>``."""
    found: dict[str, F32] = {}
    for name, value in vars(strategy).items():
        parts = list(value.values()) if isinstance(value, dict) else value
        if not (isinstance(parts, list) and parts and all(isinstance(part, np.ndarray) for part in parts)):
            continue
        vector = _flat(parts)
        if name != "current_arrays" and vector.size == layout.size:
            found[f"{name}.{type(value).__name__}"] = vector
    return found


def _restore(strategy: FlowerStrategy, key: str, layout: Layout, vector_P: F32) -> None:
    name, _, kind = key.partition(".")
    arrays = {part: array.copy() for part, array in layout.split(vector_P).items()}
    setattr(strategy, name, arrays if kind == "dict" else list(arrays.values()))


def _flat(parts: Any) -> F32:
    return np.concatenate([np.asarray(part, np.float32).reshape(-1) for part in parts])
