"""Resumes a Flower app from its recorded Grid calls and snapshots.

Start at ``replay``.
"""
