"""The files that run in a script's own interpreter. They use Python 3.8, and import nothing of fedfleet."""
