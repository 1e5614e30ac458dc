"""Benchmarks of whole simulations on data in files."""
