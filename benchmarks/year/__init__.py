"""A federation with a year of nightly runs, against a new one."""
