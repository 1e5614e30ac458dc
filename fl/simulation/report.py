"""Public API for simulation reports: variant comparisons, data frames, exports and the HTML report."""

from simulations.report import _present as _present
from simulations.report import compare, export, plot, write

__all__ = ["compare", "export", "plot", "write"]
