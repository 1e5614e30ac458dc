"""Public API for simulation reports: variant comparisons, data frames, exports and the HTML report."""

from simulations.report import compare, export, plot, write
from simulations.report import present as present

__all__ = ["compare", "export", "plot", "write"]
