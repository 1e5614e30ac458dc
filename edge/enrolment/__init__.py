"""Joins a site to a federation: its keys, its join request and its first policy."""
