"""Aggregation strategies, which turn a round's updates into the next model. They use neither I/O nor Flower."""

from fl.strategies.averaging import FedAvg, WeightedSum
from fl.strategies.base import Strategy, Update
from fl.strategies.fold import FoldedBlock, fold
from fl.strategies.registry import available, create

__all__ = ["FedAvg", "FoldedBlock", "Strategy", "Update", "WeightedSum", "available", "create", "fold"]
