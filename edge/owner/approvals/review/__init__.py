"""A study's review, for an owner who does not program. Nothing here imports or runs the study's code.

``build`` collects the sections of ``study``, ``plan``, ``counts`` and ``code`` in one ``model.Review``, which
``terminal`` and ``page`` show.
"""

from edge.owner.approvals.review.assembly import build
from edge.owner.approvals.review.model import Review

__all__ = ["Review", "build"]
