"""The two ends of the SuperLink route: the ServerApp's Grid and the SuperNode's Runtime API."""
