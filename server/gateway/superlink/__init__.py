"""The proxy for SuperLink's Fleet API: the activation of nodes, and the download of runs and apps."""
