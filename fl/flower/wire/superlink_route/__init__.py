"""The two ends of the SuperLink route: the ServerApp's Grid, with its retries, and the SuperNode's Runtime API."""
