"""Checks a custom task's files on the submitter's machine, before any owner is asked to approve them."""
