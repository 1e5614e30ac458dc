"""The proxy for SuperLink's Fleet API: the SuperLink route, and the activation of nodes and download of apps."""
