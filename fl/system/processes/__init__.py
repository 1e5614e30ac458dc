"""Starts child processes, restarts them after a crash or a hang, and ends them with their parent."""
