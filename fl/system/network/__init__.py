"""Ports, proxies and HTTP connections. A site's link has its own settings, in ``edge.connection``."""
