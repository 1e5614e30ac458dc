"""A scenario's ``[sweep]`` table, which ``fl run sweep`` reads too."""

from fl.runfile._sweep import SEED_KEY, SEEDS, Point, Sweep
from fl.runfile._tables import put

__all__ = ["SEEDS", "SEED_KEY", "Point", "Sweep", "put"]
