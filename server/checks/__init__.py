"""Checks of a custom task on the submitter's computer, before any owner is asked to approve it."""
