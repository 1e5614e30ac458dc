"""Executors that train simulated sites: sequentially, in a process pool, or vectorised."""
