"""Analyses: tasks that are fitted exactly from sums over the sites' rows, such as regression and survival analysis.

Start at ``base``, the interface. An analysis contains only its mathematics. ``fl.workflows.analysis`` runs it at the
centre, ``query`` carries its sums, and ``fl.worker`` applies the owner's policy. No module here imports torch.
"""

from fl.analyses.base import Analysis, Scope
from fl.analyses.codec import Integers, Moments, Reals
from fl.analyses.estimates import Estimates
from fl.analyses.rows import Rows
from fl.analyses.steps import Fit, FitOptions, Step, Total

__all__ = [
    "Analysis",
    "Estimates",
    "Fit",
    "FitOptions",
    "Integers",
    "Moments",
    "Reals",
    "Rows",
    "Scope",
    "Step",
    "Total",
]
