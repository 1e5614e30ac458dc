"""Modules that a script's process imports too, by their bare names. They need only Python 3.8's standard library."""
