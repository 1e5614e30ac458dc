"""Finds out whether this process has a working GPU, without starting a driver that would not survive a fork."""
