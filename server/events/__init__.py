"""Live change events for browsers and clients, within one process and between processes that share a store."""
