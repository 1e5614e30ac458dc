"""Two custom strategies: one needs only the mean update, and the other compares individual updates."""

from dataclasses import dataclass

import numpy as np

from fl.config import check_range
from fl.strategies import FedAvg, Strategy, WeightedSum


@dataclass(frozen=True, kw_only=True)
class ShorterSteps(FedAvg):
    """FedAvg with an exponentially decaying server learning rate."""

    half_life: float = 10.0
    """Number of rounds after which the server learning rate is halved."""

    def __post_init__(self):
        check_range("strategy.half_life", self.half_life, above=0)

    def step(self, update_T, model_T, state, scratch_RT, round):
        length = np.float32(0.5 ** ((round - 1) / self.half_life))
        np.add(model_T, np.multiply(update_T, length, out=update_T), out=update_T)


class WithoutTheLongest(Strategy):
    """Average all updates except the one with the largest L2 norm, which is the most likely outlier."""

    def minimum_updates(self):
        return 3

    def rule(self, updates, scan):
        squares = scan(lambda tiles, _: np.array([np.vdot(tile_T, tile_T) for tile_T in tiles.read()]), scratch_rows=0)
        longest = int(np.argmax(squares))
        return WeightedSum([0.0 if i == longest else 1 / (len(updates) - 1) for i in range(len(updates))])
