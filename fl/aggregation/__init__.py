"""Server side: selects cohorts, sends requests, and sums the sites' replies, with or without secure aggregation."""
