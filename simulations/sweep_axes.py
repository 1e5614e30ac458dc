"""A scenario's ``[sweep]`` table, which ``fl run sweep`` reads too."""

from fl.runfile.raw_tables import put
from fl.runfile.sweep import SEED_KEY, SEEDS, Point, Sweep

__all__ = ["SEEDS", "SEED_KEY", "Point", "Sweep", "put"]
