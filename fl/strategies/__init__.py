"""Aggregation strategies, which turn a round's updates into the next model. They use neither I/O nor Flower.

Start at ``base``, the interface. ``registry`` has the names of the built-in strategies.
"""

from fl.strategies.averaging import FedAvg, WeightedSum
from fl.strategies.base import RoundResult, Strategy, Update
from fl.strategies.blockwise import AggregatedBlock, aggregate
from fl.strategies.registry import available, create
from fl.updates.variables import Variable

__all__ = [
    "AggregatedBlock",
    "FedAvg",
    "RoundResult",
    "Strategy",
    "Update",
    "Variable",
    "WeightedSum",
    "aggregate",
    "available",
    "create",
]
