"""Starts child processes, restarts them after a crash or a hang, and ends them with their parent.

Start with ``supervision``. A site's tasks have their own executors, in ``edge.runner.executors``.
"""
