"""Inspects and checks a user's code: its declarations, imports, random generators and state between calls.

Prefer a documented rule, or a trial that compares two results, to another check here.
"""
