"""The Grid of a deployed ServerApp, which sends messages through the gateway."""
