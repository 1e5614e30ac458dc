"""The task ``gbdt``: histogram-based gradient boosting from sums over the sites' rows."""
