"""Federated analytics queries. Each query is a class that both encodes a site's answer and decodes the sum.

Start at ``base``. At a site (``fl.worker``) a query turns local data into integers. At the server (``fl.workflows``) it
decodes the sum of all sites' integers. A query does not depend on whether that sum is masked; see ``fl.aggregation``.
"""

from fl.queries import baseline_comparison, intervals, placements, pooled_values  # noqa: F401  # registers their queries
from fl.queries.base import Query, query_of
from fl.queries.evaluation import Evaluation
from fl.queries.readiness import Readiness
from fl.queries.row_count import RowCount
from fl.queries.statistics import Moments, Statistics
from fl.queries.vote import Vote

__all__ = [
    "Evaluation",
    "Moments",
    "Query",
    "Readiness",
    "RowCount",
    "Statistics",
    "Vote",
    "query_of",
]
