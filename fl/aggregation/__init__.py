"""Server side: selects cohorts, sends requests, and sums the sites' replies, with or without secure aggregation.

Start at ``exchange``, the loop of requests and replies. ``plain`` and ``secure`` collect a training round, and
``aggregator`` the sum of a query. What a run asks next belongs in ``fl.workflows``, and the combination of updates in
``fl.strategies``.
"""
