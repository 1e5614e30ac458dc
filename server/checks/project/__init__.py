"""Checks a custom task's files before submission: ``findings`` reads the source, and ``trial`` loads it in a process.

Start at ``report``, which prints the outcome. A check that needs data belongs in ``server.checks.rehearsal``.
"""
